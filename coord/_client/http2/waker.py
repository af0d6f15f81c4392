"""Wakes a thread that is blocked in `poll`."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress

from coord._core import fork
from coord._core.waiting import next_sleep
from coord._system import sockets
from coord._system.wakeup import Wakeup
from coord.errors import UsageError


class Waker:
    """Interrupts a thread's wait on a socket. `post` is safe in any thread, signal handler or finalizer.

    The descriptor is opened on first use. It starts out posted, so that no earlier post is lost.
    """

    def __init__(self) -> None:
        self._events: list[Wakeup] = []  # if two threads open one at the same time, both use the first
        fork.reset_in_child(self)

    def after_fork(self) -> None:
        """Close the descriptor."""
        while self._events:
            with suppress(OSError):  # after a fork without hooks, a daemon may have closed it
                self._events.pop().close()

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if not is_finalizing():  # by then, the globals of any module may be None
            self.after_fork()

    def fileno(self) -> int:
        """The descriptor, to be polled for input."""
        if not self._events:
            self._events.append(Wakeup())
            self.post()
        return self._events[0].fileno()

    def post(self) -> None:
        """Wake the thread."""
        if self._events:
            self._events[0].post()

    def clear(self) -> None:
        """Clear pending posts."""
        self.fileno()  # opens the descriptor
        self._events[0].clear()

    def wait(self, seconds: float | None) -> None:
        """Wait up to `seconds` for a post."""
        poll = sockets.new_poll()
        poll.register(self, sockets.READABLE)
        poll.poll(1000 * next_sleep(seconds))
        self.clear()


def check_poll() -> None:
    """Check that `select.poll` exists.

    Raises:
        UsageError: If eventlet has removed it.
    """
    if not sockets.can_poll():
        raise UsageError("coord does not support eventlet, which removes select.poll; use gevent or threads instead")
