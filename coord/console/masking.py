"""Hides values that look like secrets."""

from __future__ import annotations

import re
from typing import Final

MASK: Final = "••••••••"

_WORDS: Final = r"passw(?:or)?d|passphrase|secret|token|credential|(?:api|access|private|signing)[-_. ]?key"
_NAME: Final = re.compile(_WORDS, re.IGNORECASE)
# A field of a JSON, YAML or INI document, a URL with a password, or a PEM key.
_VALUE: Final = re.compile(
    rf"""(?:{_WORDS})[\w./-]{{0,40}}\\*["']?\s{{0,4}}[:=]|://[^/\s:@]{{0,200}}:[^\s@]{{1,200}}@|PRIVATE KEY-----""",
    re.IGNORECASE,
)
_LOOKAHEAD: Final = 500


def preview(name: str | bytes, value: str | bytes, limit: int = 200, *, reveal: bool = False) -> str:
    """Return at most `limit` characters of a value, or `MASK` if its name or that part suggests a secret."""
    text = as_text(value[: limit + _LOOKAHEAD])
    if text and not reveal and (_NAME.search(as_text(name[-_LOOKAHEAD:])) or _VALUE.search(text)):
        return MASK
    return clip(text, limit)


def clip(value: object, limit: int = 120) -> str:
    """Shorten a value for display."""
    text = as_text(value[: limit * 4 + 4]) if isinstance(value, bytes) else str(value)
    return text if len(text) <= limit else text[:limit] + "…"


def as_text(value: str | bytes) -> str:
    """Decode a key or value. Bytes that are not UTF-8 become escape sequences."""
    return value if isinstance(value, str) else value.decode("utf-8", "backslashreplace")
