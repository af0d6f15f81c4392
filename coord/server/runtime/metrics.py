"""Counters and histograms of a replica and its process: plain numbers that an exporter may read at any time."""

from __future__ import annotations

import time
from bisect import bisect_left
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field

from coord._system.processes import resource_usage

_START_TIME = time.time()
_SECONDS = tuple(0.0001 * 2**n for n in range(17))  # from 0.1 ms to 6.6 s


class Histogram:
    """Counts values in fixed buckets. `bounds` are the upper bounds; an overflow bucket holds all larger values."""

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: tuple[float, ...] = _SECONDS) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0

    @property
    def count(self) -> int:
        """The number of values."""
        return sum(self.counts)

    def observe(self, value: float) -> None:
        """Record one value."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value


class Appends:
    """The append messages that this member has sent to one follower.

    Attributes:
        sent: Total number of messages.
        lost: Number of messages that could not be delivered.
        round_trips: Seconds until the next response, for a sample of recent messages.
    """

    def __init__(self) -> None:
        self.sent = self.lost = 0
        self.round_trips: deque[float] = deque(maxlen=100)
        self._waiting_since = 0.0

    def on_send(self, now: float) -> None:
        """Count a message, and start a round-trip measurement unless one is running."""
        self.sent += 1
        if not self._waiting_since:
            self._waiting_since = now

    def on_loss(self) -> None:
        """Count a lost message. The follower's downtime is not recorded as a round trip."""
        self.lost += 1
        self._waiting_since = 0.0

    def on_response(self, now: float) -> None:
        """Finish the current round-trip measurement."""
        if self._waiting_since:
            self.round_trips.append(now - self._waiting_since)
            self._waiting_since = 0.0


@dataclass(slots=True)
class Metrics:
    """All metrics of one replica."""

    failed: int = 0
    timed_out: int = 0
    slow_applies: int = 0
    leases_expired: int = 0
    leader_changes: int = 0
    appends_received: int = 0
    appends: defaultdict[int, Appends] = field(default_factory=lambda: defaultdict(Appends))
    send_failures: Counter[int] = field(default_factory=Counter)  # by recipient
    round_trip_seconds: defaultdict[int, Histogram] = field(default_factory=lambda: defaultdict(Histogram))
    fsync_seconds: Histogram = field(default_factory=Histogram)
    flush_seconds: Histogram = field(default_factory=Histogram)


def process_numbers() -> dict[str, float]:
    """Return this process's resource usage, named as in the Prometheus client libraries."""
    return {"cpu_seconds_total": time.process_time(), **resource_usage(), "start_time_seconds": _START_TIME}
