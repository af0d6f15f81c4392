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
_LOGIN_PASSWORD: Final = re.compile(r"\A(?:[^:]*+://)?+[^:]*+(?P<part>:(?P<secret>.*))@", re.DOTALL)
_PASSWORD_PARAMETER: Final = re.compile(r"(?P<part>(?:\A|[?&;\s])\w*password=(?P<secret>.+))", re.DOTALL | re.I)

_QUERY: Final = re.compile(r"\A(?:.*@)?+[^?]*+(?P<part>\?.*)", re.DOTALL)
_QUERY_WITH_NAME: Final = re.compile(r"(?P<part>\?[\w.&%-]+=.*)", re.DOTALL)
"""A "?" before the last "@" is normally in a password. It also starts a query if a name and "=" follow it."""

_PASSWORDS: Final = (_LOGIN_PASSWORD, _PASSWORD_PARAMETER)
_WORD: Final = re.compile(r'[^\s"]+')


def without_credentials(address: str) -> str:
    """Remove the user, the password and the query from an address."""
    shown = _replace(address, (_LOGIN, _PASSWORD_PARAMETER, _QUERY, _QUERY_WITH_NAME), "part", "")
    if address and not shown:
        return "..."  # an empty address would mean "all instances" in a drain
    return shown


def with_masked_password(address: str, mask: str) -> str:
    """Replace the password in an address with `mask`, and keep the user."""
    return _replace(address, _PASSWORDS, "secret", mask)


def without_passwords(text: str) -> str:
    """Remove the password from each address in a text, in which spaces or double quotes delimit the addresses."""
    return _WORD.sub(lambda word: _replace(word[0], _PASSWORDS, "part", ""), text)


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
