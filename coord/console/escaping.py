r"""Shows stored names and values so that different ones look different.

A browser drops NUL, draws one box for all control characters, and collapses white space. So whatever would not be
visible is written as its bytes, as in ``\x00``. The results are plain text, which the templates escape as HTML.
"""

from __future__ import annotations

import re
import unicodedata
from hashlib import blake2b
from typing import Final

_CHECKSUM_BYTES: Final = 4
_COMBINING_RUN: Final = 8  # how far back a character is compared with those that it may combine with
_MARK_LENGTH: Final = len("… #") + 2 * _CHECKSUM_BYTES

# A stored backslash is escaped only where it would read as an escape, so that JSON and Windows paths stay legible.
_LIKE_AN_ESCAPE: Final = r"\\(?=x[0-9a-f]{2})"
_ESCAPE: Final = re.compile(rb"\\x([0-9a-f]{2})")
_IN_A_LINE: Final = re.compile(rf"{_LIKE_AN_ESCAPE}|\A | \Z|(?<= ) |\n")
_IN_A_BLOCK: Final = re.compile(rf"{_LIKE_AN_ESCAPE}|\A\n|\n\Z| (?=\n|\Z)")

# An accent may combine with the character before it, so that one is part of the match.
_UNUSUAL: Final = re.compile(r"[ -~]?[^ -~\n]+")

# Unicode calls these printable, but they have no shape: fillers, variation selectors and the empty Braille pattern.
_BLANK: Final = re.compile(
    r"[\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u2800\u3164\ufe00-\ufe0f\uffa0\ufffc\U000e0100-\U000e01ef]"
)

# The inventory, the history and HTML forms write one of these in place of a byte that is not valid UTF-8.
_SUBSTITUTE: Final = re.compile(r"\ufffd|\\(?:x|udc)[89a-f][0-9a-f]")


def clip(value: object, limit: int | None = 120, *, multiline: bool = False) -> str:
    """Format a name or a value. One that has well over `limit` characters is cut off, and ends with its checksum.

    With `multiline`, the result keeps line breaks and indentation, and belongs in a ``<pre>``.
    """
    stored = to_bytes(value)
    if limit is None or not is_long(stored, limit):
        return escape(_decode(stored), multiline=multiline)
    return f"{escape(_beginning(stored, limit), multiline=multiline)}… #{checksum(stored)}"


def is_long(value: object, limit: int) -> bool:
    """Return whether `clip` cuts a value off."""
    longest = limit + _MARK_LENGTH  # up to this length, the mark would take more room than it saves
    return len(_beginning(to_bytes(value), longest + 1)) > longest


def may_have_lost_bytes(name: str) -> bool:
    """Return whether a name may be what has become of one that is not valid UTF-8."""
    return _SUBSTITUTE.search(name) is not None


def escape(text: str, *, multiline: bool = False) -> str:
    """Replace the invisible characters of a text, and the surrogates that stand for invalid UTF-8."""
    ambiguous = _IN_A_BLOCK if multiline else _IN_A_LINE
    return _UNUSUAL.sub(_visible, ambiguous.sub(lambda match: _as_bytes(match[0]), text))


def unescape(text: str) -> str:
    """Return the name that `escape` shows as this text."""
    return _decode(_ESCAPE.sub(lambda match: bytes.fromhex(match[1].decode()), to_bytes(text)))


def message(value: object, limit: int = 500) -> str:
    """Format a sentence, such as an error. It may quote a result of `clip`, which is not escaped again."""
    text = str(value)
    return _UNUSUAL.sub(_visible, text[:limit]) + ("…" if len(text) > limit else "")


def checksum(stored: bytes, size: int = _CHECKSUM_BYTES) -> str:
    """Return a hash of `size` bytes, in hex."""
    return blake2b(stored, digest_size=size).hexdigest()


def to_bytes(value: object) -> bytes:
    """Return the bytes that a parameter or a decoded value stands for."""
    if isinstance(value, bytes):
        return value
    try:
        return str(value).encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:  # JSON can contain any surrogate
        return str(value).encode("utf-8", "backslashreplace")


def _decode(stored: bytes) -> str:
    return stored.decode("utf-8", "surrogateescape")


def _beginning(stored: bytes, characters: int) -> str:
    return _decode(stored[: characters * 4])[:characters]  # a character has at most four bytes


def _visible(match: re.Match[str]) -> str:
    """Escape the invisible characters in a match. An "é" that is not in its usual form would look like one that is."""
    is_normalized = unicodedata.is_normalized("NFC", match[0])

    shown: list[str] = []
    for character in match[0]:
        is_usual = is_normalized or unicodedata.is_normalized("NFC", "".join(shown[-_COMBINING_RUN:]) + character)
        is_visible = is_usual and character.isprintable() and not _BLANK.match(character)
        shown.append(character if is_visible else _as_bytes(character))
    return "".join(shown)


def _as_bytes(text: str) -> str:
    return "".join(f"\\x{byte:02x}" for byte in to_bytes(text))
