"""The blocking form of `coord.recipes.latch`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

from coord.errors import CallTimeout
from coord.model import DEFAULT
from coord.program import run_blocking
from coord.recipes._common import HasPrograms, Timeout
from coord.recipes.barrier import BarrierBase
from coord.recipes.latch import StoredLatch, _checked


class Latch(BarrierBase):
    """Releases all waiters once it was counted down to zero: ``client.latch("ready", 3).count_down()``.

    The first count-down stores the initial count. A latch can be used once.

    Args:
        name: Name of the latch.
        count: The initial count, the same for all users of the latch.

    Raises:
        UsageError: If the name is empty or the count is invalid.

    Example:
        >>> import coord
        >>> with coord.connect("memory://") as client:
        ...     latch = client.latch("ready", 2)
        ...     latch.count_down()
        ...     latch.count_down()
        ...     latch.wait()
        1
        0
    """

    what = "latch"

    def __init__(self, client: HasPrograms, name: str | bytes, count: int) -> None:
        super().__init__(client, name)
        self._initial = _checked(count, "count")

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} of {self._initial}>"

    @property
    def _stored(self) -> StoredLatch:
        # The port may change: the default asyncio client has one for each event loop.
        return StoredLatch(self._client.port, self._key, self._initial)

    def count_down(self, n: int = 1, *, timeout: Timeout = DEFAULT) -> int:
        """Count down by `n`, but not below 0, and return the new count.

        Each call is counted exactly once, even if requests have to be repeated.

        Raises:
            UsageError: If `n` is not a positive integer, or the latch has another initial count.
            CallTimeout: If it was not counted down in time.
            OutcomeUnknown: If it is unknown whether it was counted down.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        return run_blocking(self._stored.count_down(_checked(n, "n"), self._deadline(timeout)))

    def wait(self, *, timeout: Timeout = DEFAULT) -> None:
        """Wait until the count is 0.

        Args:
            timeout: Seconds to wait. There is no limit by default, and 0 does not wait.

        Raises:
            UsageError: If the latch has another initial count.
            CallTimeout: If the count was not 0 in time.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        try:
            run_blocking(self._stored.wait_for_zero(self._limit(timeout)))
        except CallTimeout as late:
            raise self._timed_out() from late.__cause__

    def count(self, *, timeout: Timeout = DEFAULT) -> int:
        """The current count.

        Raises:
            UsageError: If the latch has another initial count.
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError: If the request fails.
        """
        return run_blocking(self._stored.count(self._deadline(timeout)))
