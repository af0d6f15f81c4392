"""Recognizes a lack of threads or file descriptors, which background work waits out like an outage."""

from __future__ import annotations

import errno
from typing import Final

SHORTAGE_PAUSE_SECONDS: Final = 0.1
"""The delay between attempts to get a thread or a descriptor."""


def is_shortage(error: BaseException | None) -> bool:
    """Return whether `error` says that the process cannot have another thread or descriptor at the moment."""
    if isinstance(error, OSError):
        return error.errno in (errno.EMFILE, errno.ENFILE)
    # Only the text distinguishes this from the final refusal of an interpreter or executor that is shutting down.
    return isinstance(error, RuntimeError) and error.args == ("can't start new thread",)


class suppress_shortage:  # noqa: N801  # named like `contextlib.suppress`
    """Leaves its block quietly if that lacks a thread or a descriptor. The caller tries again, or can do without."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> bool:
        return is_shortage(error)
