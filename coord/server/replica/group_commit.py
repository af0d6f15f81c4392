"""Group commit: briefly delays a write to the log, so that more proposals share its sync."""

import asyncio
import time
from collections.abc import Callable

MIN_SIBLINGS = 4
"""With fewer outstanding proposals than this, a write is never delayed."""

DELAY_SECONDS = 0.002
"""Length of one delay. uvloop may add a millisecond."""

BUSY_SECONDS = 0.4 * DELAY_SECONDS
"""The loop counts as busy if it used this much CPU time during a delay. A higher limit would not be reached when
members share CPUs."""

MAX_DELAYS = 10
"""Maximum number of times a write is delayed, however busy the loop is."""


class GroupCommit:
    """Delays a write briefly, so that more proposals share one fsync. Runs entirely on the loop.

    A client usually sends its next request as soon as it gets a response. Without a delay, the first of a thousand such
    requests would find the disk idle. Writes would then carry about five entries each, and waking the disk thread would
    cost more than the entries themselves. So after a write completes, the next one starts only when as many proposals
    are queued as were outstanding at that moment, or after a short delay. There is no delay when few proposals are
    outstanding.

    A busy loop has not read all requests yet, so the delay is extended. On a slow machine, this doubled or tripled the
    throughput of a three-member cluster, up from 480 puts per second with one entry per write.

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
            on_timeout: Called when the delay expires with fewer proposals than expected.
            cpu_time: Returns the CPU time used by the loop's thread, in seconds.
        """
        self._loop = loop
        self._on_timeout = on_timeout
        self._cpu_time = cpu_time

        self._cpu_time_before = 0.0
        self._delays = 0  # how often the next write has been delayed
        self._expected = 0  # the number of queued proposals at which it may start
        self._timer: asyncio.TimerHandle | None = None

    def write_finished(self, outstanding: int) -> None:
        """Record that a write finished with this many proposals outstanding, and expect as many for the next write.

        This is also called for writes of other members' proposals. Those do not restart a running delay; otherwise a
        member that receives them every few milliseconds would hold back its own proposals until their clients time out.
        """
        # The next write has been delayed enough already, or `skip_next_delay` was called.
        if self._delays >= MAX_DELAYS:
            return

        self._expected = outstanding if outstanding >= MIN_SIBLINGS else 0
        if self._expected and self._timer is None:
            self._delay()

    def is_complete(self, queued: int) -> bool:
        """Return whether the next write may start with this many queued proposals."""
        return queued >= self._expected

    def reset(self) -> None:
        """End the delay: the queued proposals were submitted, or never will be."""
        self._expected = self._delays = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def skip_next_delay(self) -> None:
        """Skip the delay after the write that is about to start, because some proposals did not fit into it."""
        self._delays = MAX_DELAYS

    def _delay(self) -> None:
        self._cpu_time_before = self._cpu_time()
        self._timer = self._loop.call_later(DELAY_SECONDS, self._delay_ended)

    def _delay_ended(self) -> None:
        """Extend the delay if the loop was busy during it. Otherwise let the write start."""
        self._delays += 1
        if self._delays < MAX_DELAYS and self._cpu_time() - self._cpu_time_before >= BUSY_SECONDS:
            self._delay()
        else:
            self.reset()
            self._delays = MAX_DELAYS  # the completion of a write in progress must not cause another delay
            self._on_timeout()
