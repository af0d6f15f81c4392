"""Lowers the limits on a client's callers, so that a handful of them is a crowd."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from coord.recipes._base import admission
from coord.recipes._base.exactly_once import combining


@contextmanager
def callers_limited_to(limit: int) -> Iterator[None]:
    """Inside the block, only this many callers of a client compete on the server for one name."""
    with (
        patch.multiple(admission, MAX_WAITERS=limit, MAX_UPDATES=limit, MAX_CALLERS=limit),
        patch.object(combining, "ALONE", limit - 1),  # the sender of a line needs a place too
    ):
        yield
