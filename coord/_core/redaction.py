"""Hides the password in an address before the address is shown, logged or published.

Addresses are free text, and people do not escape their passwords. In ``pg://h:1?password=a@b``, the password may be
"a@b", or the login may end at the "@". So all patterns are matched against the original text, and whatever any of them
finds is hidden.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

# In each pattern, the group `secret` is what a mask replaces, and `part` is what is removed if there is no mask.
# Any client can store an address, so the patterns must take linear time.
_LOGIN: Final = re.compile(r"\A(?:\w[\w+.-]*://)?(?P<part>.*@)", re.DOTALL)
"""Everything between the scheme and the last "@"."""

_URL_PASSWORD: Final = re.compile(r"\A(?>.*?://[^:/]*+(?=:))(?P<part>:(?P<secret>.*))@", re.DOTALL)
"""As in ``amqp://user:secret@host``."""

_BARE_PASSWORD: Final = re.compile(r"\A[^:/]*+(?P<part>:(?!//)(?P<secret>.*))@", re.DOTALL)
"""As in ``user:secret@host``. The colon must not be that of a scheme."""

_PASSWORD_PARAMETER: Final = re.compile(
    r"""
    (?P<part>
        (?: \A | [?&;,\s] | \\u0026 )  # Go escapes "&" in JSON
        [\w.-]* (?: password | passwd | pwd ) = (?P<secret>.+)
    )
    """,
    re.DOTALL | re.IGNORECASE | re.VERBOSE,
)
"""As in ``host;password=secret``. Each format ends a value differently, so this takes the rest of the address."""

_QUERY: Final = re.compile(r"\A(?:.*@)?+[^?]*+(?P<part>\?.*)", re.DOTALL)
"""A query after the last "@". An earlier "?" is normally in a password."""

_QUERY_WITH_NAME: Final = re.compile(r"(?P<part>\?[\w.&%-]+=.*)", re.DOTALL)
"""A query that begins with a name and "=", even if it contains an "@"."""

_WORD: Final = re.compile(r"""(?:="[^"]*"|='[^']*'|[^\s"])+""", re.ASCII)
"""Text up to a space or a double quote, unless these are part of a quoted value, as in ``password="a b"``."""

_CREDENTIALS: Final = (_LOGIN, _PASSWORD_PARAMETER, _QUERY, _QUERY_WITH_NAME)
_PASSWORDS: Final = (_URL_PASSWORD, _BARE_PASSWORD, _PASSWORD_PARAMETER)


def without_credentials(address: str) -> str:
    """Remove the user, the password and the query from an address."""
    return _remove(address, _CREDENTIALS)


def with_masked_password(address: str, mask: str) -> str:
    """Replace the password in an address with `mask`, and keep the user."""
    return _replace(address, _PASSWORDS, "secret", mask)


def without_passwords(text: str) -> str:
    """Remove the password from each word of a text that looks like an address with one."""
    return _WORD.sub(lambda word: _remove(word[0], _PASSWORDS), text)


def _remove(text: str, patterns: Iterable[re.Pattern[str]]) -> str:
    """Remove what the patterns find. If that is everything, return "...", because an empty address means "all"."""
    rest = _replace(text, patterns, "part", "")
    return "..." if text and not rest else rest


def _replace(text: str, patterns: Iterable[re.Pattern[str]], group: str, replacement: str) -> str:
    """Replace a group in the first match of each pattern. Groups that overlap get a single replacement."""
    matches = (pattern.search(text) for pattern in patterns)
    spans = sorted(match.span(group) for match in matches if match)

    result = ""
    position = 0
    for start, end in spans:
        if start >= position:
            result += text[position:start] + replacement
        position = max(position, end)
    return result + text[position:]
