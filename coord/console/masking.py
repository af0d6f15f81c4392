"""Decides which values reach the browser. Nothing is guessed from a name or from the content of a value."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from coord._core.config_schemas import SchemaIndex
from coord._core.redaction import with_masked_password

MASK: Final = "••••••••"

_EXCEPTION_TYPE: Final = re.compile(r"[\w.]+(?=: |\Z)")
_FRAME: Final = re.compile(r'^[ |]*  File ".*", line \d+, in \S+$', re.MULTILINE)
_CONTEXT: Final = 20


@dataclass(frozen=True, slots=True)
class Values:
    """Formats values for one browser. Pages render every value through this class.

    Attributes:
        schemas: The published schemas.
        shown: Whether "Show values" is on.
        revealed: The keys with secrets that the viewer has asked for.
    """

    schemas: SchemaIndex
    shown: bool = False
    revealed: frozenset[bytes] = frozenset()

    def text(self, value: object, limit: int = 200) -> str:
        """Format a payload, metadata or a message."""
        if self.shown or value in ("", b""):
            return clip(value, limit)
        return MASK

    def error(self, text: str, limit: int = 500, *, raised: bool = True) -> str:
        """Format "Type: message". While values are hidden, the type is still shown.

        If `raised` is false, the text does not come from an exception, so all of it is treated as a value.
        """
        if self.shown or not raised:
            return self.text(text, limit)

        match = _EXCEPTION_TYPE.match(text)
        if match is None:
            return self.text(text, limit)

        exception_type = match[0]
        if exception_type == text:  # there is no message
            return clip(exception_type)
        return f"{clip(exception_type)}: {MASK}"

    def traceback(self, text: str, limit: int = 5000) -> str:
        """Format a traceback. Its messages and source lines are values; the locations of its frames are not."""
        if self.shown:
            return clip(text, limit)
        frames = _FRAME.findall(text[:limit])
        return clip("\n".join(frames), limit)

    def stored(self, key: bytes, value: str | bytes, limit: int = 200) -> str:
        """Format the value of a key or of a configuration field."""
        return clip(value, limit) if self.shows(key, value) else MASK

    def change(self, key: bytes, before: str | None, after: str | None, limit: int) -> tuple[str | None, str | None]:
        """Format the old and new value of a key; None stays None. Of long values, the part that differs is kept."""
        common_prefix = 0
        common_suffix = 0
        if before and after and max(len(before), len(after)) > limit:
            common_prefix = _common_length(before, after)
            common_suffix = _common_length(before[common_prefix:][::-1], after[common_prefix:][::-1])

        def show(text: str | None) -> str | None:
            if text is None:
                return None
            if not self.shows(key, text):
                return MASK
            return _excerpt(text, common_prefix, len(text) - common_suffix, limit)

        return show(before), show(after)

    def shows(self, key: bytes, value: str | bytes) -> bool:
        """Return whether the value of a key may be sent."""
        if self.schemas.is_secret(key):
            return self.shown and key in self.revealed
        return self.shown or not value or self.schemas.is_plain(key, clip(value))


def _common_length(first: str, second: str) -> int:
    """Return the number of characters at the beginning that both strings share."""
    for index, (left, right) in enumerate(zip(first, second, strict=False)):
        if left != right:
            return index
    return min(len(first), len(second))


def _excerpt(text: str, start: int, end: int, limit: int) -> str:
    """Return `text[start:end]` with some context. If that is longer than `limit`, its middle is left out."""
    start = max(0, start - _CONTEXT)
    end += _CONTEXT
    part = text[start:end]
    if len(part) > limit:
        part = f"{part[: limit // 2]}…{part[-limit // 2 :]}"

    part = part.replace("\r", "␍")  # makes a changed line ending visible
    if start > 0:
        part = "…" + part
    if end < len(text):
        part += "…"
    return part


def address(value: str | bytes, limit: int = 120) -> str:
    """Format an address or a URL without its password."""
    return clip(with_masked_password(as_text(value), MASK), limit)


def clip(value: object, limit: int = 120) -> str:
    """Shorten a value for display."""
    if isinstance(value, bytes):
        text = as_text(value[: limit * 4 + 4])  # a character has at most four bytes
    else:
        text = str(value)

    if len(text) <= limit:
        return text
    return text[:limit] + "…"


def as_text(value: str | bytes) -> str:
    """Decode a key or value. Bytes that are not UTF-8 become escape sequences."""
    return value if isinstance(value, str) else value.decode("utf-8", "backslashreplace")
