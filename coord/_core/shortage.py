"""Recognizes a lack of threads or file descriptors, which background work waits out like an outage."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

SHORTAGE_PAUSE_SECONDS: Final = 0.1
"""The delay between attempts to get a thread or a descriptor."""


def is_shortage(error: BaseException | None) -> bool:
    """Return whether `error` says that the process cannot have another thread or descriptor at the moment."""
    if isinstance(error, OSError):
        return error.errno in (errno.EMFILE, errno.ENFILE)
    # Only the text distinguishes this from the final refusal of an interpreter or executor that is shutting down.
    return isinstance(error, RuntimeError) and error.args == ("can't start new thread",)


@contextmanager
def suppress_shortage() -> Iterator[None]:
    """Leave the block quietly if it lacks a thread or a descriptor. The caller tries again, or can do without."""
    try:
        yield
    except (OSError, RuntimeError) as error:
        if not is_shortage(error):
            raise
