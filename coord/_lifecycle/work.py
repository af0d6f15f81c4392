"""The rule by which each kind of task is stopped, and the one table of the work that is running."""

from __future__ import annotations

import time
import weakref
from collections.abc import Collection
from typing import Any, Final, NamedTuple

from coord._lifecycle.waits import waits


class StopRule(NamedTuple):
    """How a task is stopped. The default is the rule of a leader.

    Attributes:
        outlasts_close: Whether a close and the exit wait for it without a limit. It runs a function under a guard, so
            revoking its leases early would allow a second owner.
        finish: For how many seconds its function may go on after a stop.
        is_worker: Whether its jobs are delivered again, so that the exit need not wait for it without a limit.
        helpers: Further threads or asyncio tasks that it waits for, and that therefore must not wait for it.
        handover: For how many seconds the exit lets it save its shards, before the leases are revoked.
    """

    outlasts_close: bool = True
    finish: float = 0.0
    is_worker: bool = False
    helpers: Collection[object] = ()
    handover: float = 0.0


LEADER: Final = StopRule()

INTERNAL: Final = StopRule(outlasts_close=False)
"""The rule of a task that owns nothing, such as the one that follows a view."""


class Work:
    """The base class of everything that a shutdown must stop or wait for. By default, its hooks do nothing."""

    def _is_busy(self, _loop: object, /) -> bool:
        """Return whether this has a job or a periodic run in progress in an event loop. A signal handler calls this."""
        return False

    def _terminate(self) -> None:
        """React to SIGTERM, even if the ``run()`` of a worker holds the exit back. A signal handler calls this."""

    def _hurry(self) -> None:
        """React to a second SIGTERM. A signal handler calls this."""

    def _prepare_for_exit(self, _delayed: Any, /) -> None:
        """Take step 1 of a `DelayedExit`, and tell it what to wait for."""

    async def _await_jobs(self) -> None:
        """Wait if this is a worker of the running event loop, and SIGTERM has stopped it."""


running: Final = weakref.WeakKeyDictionary[Work, None]()
"""The work of this process. It has no lock, because signal handlers read it, so iterate over a copy."""


def is_busy(loop: object) -> bool:
    """Return whether a job or a periodic run is in progress in an event loop."""
    return any(work._is_busy(loop) for work in list(running))


def terminate() -> None:
    """Stop all workers and begin all allowances together, so that their times overlap."""
    for work in list(running):
        work._terminate()


def hurry(first_signal_at: float) -> None:
    """End all allowances because of a further SIGTERM, unless that is only an echo of the first."""
    if time.monotonic() > first_signal_at + waits.signal_echo:
        for work in list(running):
            work._hurry()


async def await_jobs() -> None:
    """Wait for the workers of the running event loop that SIGTERM has stopped."""
    for work in list(running):
        await work._await_jobs()
