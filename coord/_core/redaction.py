"""Removes secrets from the address of an instance before it is published."""

from __future__ import annotations

import re
from typing import Final

_CREDENTIALS: Final = re.compile(r"^(\w[\w+.-]*://)?.*@", re.DOTALL)
_AT_IN_QUERY: Final = re.compile(r"[^?]*\?[\w.&%-]+=.*@", re.DOTALL)


def without_credentials(address: str) -> str:
    """Remove the user, the password and the query from an address."""
    if _AT_IN_QUERY.match(address):
        # A password may be on either side of this "@", so only the scheme is safe to show.
        address += "@..."
    return _CREDENTIALS.sub(r"\1", address).partition("?")[0]
