"""Removes secrets from the address of an instance before it is published."""

from __future__ import annotations

import re
from typing import Final

_CREDENTIALS: Final = re.compile(r"^(\w[\w+.-]*://)?.*@", re.DOTALL)


def without_credentials(address: str) -> str:
    """Remove the user, the password and the query from an address."""
    return _CREDENTIALS.sub(r"\1", address).partition("?")[0]
