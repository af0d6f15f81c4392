"""Wakes a thread that is blocked in `poll`."""

from __future__ import annotations

import os
import select

from coord._core import fork
from coord._core.waiting import next_sleep
from coord.errors import UsageError


class Waker:
    """Ends a thread's wait for a socket. `post` may be called from any thread, signal handler or garbage collection.

    The descriptor is opened on first use. It starts out posted, so that no earlier post is lost.
    """

    def __init__(self) -> None:
        self._events: list[int] = []  # if two threads open one at the same time, both use the first
        fork.reset_in_child(self)

    def after_fork(self) -> None:
        """Close the descriptor."""
        while self._events:
            os.close(self._events.pop())

    __del__ = after_fork

    def fileno(self) -> int:
        """The descriptor, to be polled for input."""
        if not self._events:
            self._events.append(os.eventfd(1, os.EFD_NONBLOCK | os.EFD_CLOEXEC))
        return self._events[0]

    def post(self) -> None:
        """Wake the thread."""
        if self._events:
            os.eventfd_write(self._events[0], 1)

    def clear(self) -> None:
        """Forget earlier posts."""
        try:
            os.eventfd_read(self.fileno())
        except BlockingIOError:
            return  # there were none

    def wait(self, seconds: float | None) -> None:
        """Return after a post, or after at most `seconds`."""
        waiting = select.poll()
        waiting.register(self, select.POLLIN)
        waiting.poll(1000 * next_sleep(seconds))
        self.clear()


def check_poll() -> None:
    """Check that `select.poll` exists.

    Raises:
        UsageError: If eventlet has removed it.
    """
    if not hasattr(select, "poll"):
        raise UsageError("coord does not support eventlet, which removes select.poll; use gevent or threads instead")
