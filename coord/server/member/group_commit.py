"""Group commit: briefly delays a write to the log, so that more proposals share its sync."""

import asyncio
import time
from collections.abc import Callable

MIN_SIBLINGS = 4
"""With fewer outstanding proposals than this, a write is never delayed."""

DELAY_SECONDS = 0.002
"""Length of one delay. uvloop may add a millisecond."""

BUSY_SECONDS = 0.4 * DELAY_SECONDS
"""The loop counts as busy if it used this much processor time during a delay. A higher limit would not be reached where
members share processors."""

MAX_DELAYS = 10
"""A write is delayed at most this often, however busy the loop is."""


class GroupCommit:
    """Delays a write briefly, so that more proposals share one fsync. Everything happens on the loop.

    A client that just got its answer usually sends the next request at once. Without a delay, the first of a thousand
    such requests would find the disk idle: a write then carried five entries, and waking the disk thread for each write
    cost more than the entries themselves. So when a write ends, the next one starts only when as many proposals are
    queued as were outstanding at that moment, or after a short delay. With few outstanding proposals there is no delay.

    While the loop is busy it has not read all requests yet, so the delay is repeated. On a slow machine this doubled or
    tripled the throughput of three members, which had made 480 puts a second in writes of one entry each.

    Source: PostgreSQL's commit_delay and commit_siblings.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        on_timeout: Callable[[], None],
        cpu_time: Callable[[], float] = time.thread_time,
    ) -> None:
        """Create an idle instance.

        Args:
            loop: The event loop.
            on_timeout: Called when the delay ended with fewer proposals than expected.
            cpu_time: Returns the processor time used by the loop's thread, in seconds.
        """
        self._loop = loop
        self._on_timeout = on_timeout
        self._cpu_time = cpu_time
        self._cpu_time_before = 0.0
        self._delays = 0
        self._expected = 0
        self._timer: asyncio.TimerHandle | None = None

    def write_finished(self, outstanding: int) -> None:
        """A write ended while this many proposals had no answer yet: expect as many for the next write.

        Writes of other members' proposals also end here. They do not restart a delay that has begun: when they did, a
        member that received them every few milliseconds held its own proposals back until their clients timed out.
        """
        if self._delays < MAX_DELAYS:
            self._expected = outstanding if outstanding >= MIN_SIBLINGS else 0
            if self._expected and self._timer is None:
                self._delay()

    def is_complete(self, queued: int) -> bool:
        """True if the next write may start with this many queued proposals."""
        return queued >= self._expected

    def reset(self) -> None:
        """End the delay: the queued proposals were submitted, or never will be."""
        self._expected = self._delays = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def skip_next_delay(self) -> None:
        """Do not delay after the write that starts now, because some proposals did not fit into it."""
        self._delays = MAX_DELAYS

    def _delay(self) -> None:
        self._cpu_time_before = self._cpu_time()
        self._timer = self._loop.call_later(DELAY_SECONDS, self._delay_ended)

    def _delay_ended(self) -> None:
        self._delays += 1
        if self._delays < MAX_DELAYS and self._cpu_time() - self._cpu_time_before >= BUSY_SECONDS:
            self._delay()
        else:
            self.reset()
            self._delays = MAX_DELAYS  # if a write is in progress now, its end must not cause another delay
            self._on_timeout()
