"""The clock for leases, which extends them after a pause of the process."""

from collections.abc import Callable

from coord.server.runtime.logs import logger
from coord.server.runtime.metrics import Metrics

_log = logger(__name__)


TICK_SECONDS = 0.1
PAUSE_SECONDS = 1.0
"""After a longer pause of the loop, all leases are extended by its length."""


class PauseDetector:
    """The clock of the lessor. It detects pauses of the loop: a suspended process, or an overloaded machine.

    During a pause no keep-alive could be answered, so no lease may expire because of it. Everything that handles leases
    must get the time from here: after a pause, keep-alives, the expiry scan and this class's `tick` run in any order.

    Args:
        extend_leases: Called with the length of each pause in seconds, before `now` returns the time after it.
    """

    def __init__(self, clock: Callable[[], float], metrics: Metrics, extend_leases: Callable[[float], None]) -> None:
        self._extend_leases = extend_leases
        self._clock = clock
        self._metrics = metrics
        self._last: float | None = None

    def start(self) -> None:
        """Start to detect pauses. Earlier ones did no harm, because the server had no clients yet."""
        self._last = self._clock()

    def tick(self) -> None:
        """Measure the lag of the loop. Call this every `TICK_SECONDS`."""
        if self._last is not None:
            late = self._clock() - self._last - TICK_SECONDS
            self._metrics.loop_lag_seconds.observe(max(0.0, late))
        self.now()

    def now(self) -> float:
        """The time. If the loop stood still since the last call, leases are extended first."""
        now, last = self._clock(), self._last
        if last is None:
            return now
        self._last = now
        pause = now - last - TICK_SECONDS
        if pause > PAUSE_SECONDS:
            _log.warning("the server was paused; extending all leases", seconds=round(pause, 3))
            self._extend_leases(pause)
        return now
