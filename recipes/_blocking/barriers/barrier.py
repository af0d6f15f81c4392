"""The blocking form of `coord.recipes.barrier`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

from coord.errors import CallTimeout
from coord.model import DEFAULT
from coord.ops import Get
from coord.program import run_blocking
from coord.recipes._common import Timeout
from coord.recipes._keys import barrier_of
from coord.recipes.barrier import CLOSED, OPEN, BarrierBase, is_open, set_state, wait_for_key


class Barrier(BarrierBase):
    """A barrier that stops everybody while it is closed: ``client.barrier("maintenance").wait()``.

    A barrier that was never closed is open. It does not belong to a process: it stays closed until it is opened.

    Args:
        name: Name of the barrier.

    Raises:
        UsageError: If the name is empty.

    Example:
        >>> import coord
        >>> with coord.connect("memory://") as client:
        ...     barrier = client.barrier("maintenance")
        ...     barrier.close()
        ...     print(barrier.closed())
        ...     barrier.open()
        ...     barrier.wait()
        True
    """

    what = "barrier"

    def close(self, *, timeout: Timeout = DEFAULT) -> None:
        """Close the barrier, so that everybody who arrives from now on waits.

        Raises:
            CallTimeout: If there was no answer in time. The barrier may have been closed.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        run_blocking(set_state(self._client.port, self._key, CLOSED, self._deadline(timeout)))

    def open(self, *, timeout: Timeout = DEFAULT) -> None:
        """Open the barrier, so that everybody continues.

        Raises:
            CallTimeout: If there was no answer in time. The barrier may have been opened.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        run_blocking(set_state(self._client.port, self._key, OPEN, self._deadline(timeout)))

    def wait(self, *, timeout: Timeout = DEFAULT) -> None:
        """Wait until the barrier is open, even if only for a moment.

        Args:
            timeout: Seconds to wait. There is no limit by default, and 0 does not wait.

        Raises:
            CallTimeout: If the barrier was not opened in time.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        try:
            run_blocking(wait_for_key(self._client.port, barrier_of(self._key), is_open, self._limit(timeout)))
        except CallTimeout as late:
            raise self._timed_out() from late.__cause__

    def closed(self, *, timeout: Timeout = DEFAULT) -> bool:
        """True if the barrier is closed.

        Raises:
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError: If the request fails.
        """
        stored = run_blocking(self._client.port.range(Get(barrier_of(self._key)), deadline=self._deadline(timeout)))
        return not is_open(stored.first)
