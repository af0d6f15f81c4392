"""Lowers the limits on a client's callers, so that a handful of them is a crowd."""

from __future__ import annotations

from contextlib import AbstractContextManager
from unittest.mock import patch

from coord.recipes._base import admission


def callers_limited_to(limit: int) -> AbstractContextManager[object]:
    """Inside the block, only this many callers of a client compete on the server for one name."""
    return patch.multiple(admission, MAX_WAITERS=limit, MAX_UPDATES=limit, MAX_CALLERS=limit)
