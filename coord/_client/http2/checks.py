"""When to send the requests that check on a member while a call or a stream is waiting for it. No I/O.

A member is often slow because it is overloaded. If every slow call checked on it several times per second, the checks
would slow it down further, and cause more checks. Calls therefore share their checks, and send them less often the
longer the member stays slow. A member that only waits for an election responds to a check promptly, so a check that is
itself slow makes them back off immediately.

The slow calls to an address, or on a connection, share one `Checks`: a `SharedCheck` of each kind, and the `Schedule`
of both. Streams have a simpler rule, `SilenceCheck`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final, NamedTuple

from coord._client.http2.exchange import UnaryCall
from coord._core.clock import now
from coord._wire.statuses import Status

TIMER_SLACK: Final = 0.02
"""What is due within this many seconds counts as due, because its caller may not wake up again for much longer."""

_GROWTH: Final = 1 / 5
"""The interval as a fraction of the time for which calls have been slow. A failover is delayed by at most that."""

_LONGEST: Final = 8
"""The longest interval, as a multiple of the first."""

_RESET_AFTER: Final = 4
"""The intervals start over after this multiple of the first without a slow call. It cannot be 0: a caller that sends
one slow write after another has none that is slow at the start of each."""

_OVERLOAD_PATIENCE: Final = 4
"""A member that has responded late gets this many times as long for its next responses. Otherwise, every check would
start a search for another member, whose new connection costs a server as much as five checks."""


class _Request(NamedTuple):
    """One check that has been sent."""

    sent_at: float
    call: UnaryCall

    def is_unanswered(self, since: float, patience: float) -> bool:
        """Return whether it was sent at or after `since`, and has had no response for `patience` seconds."""
        return self.call.answer is None and since <= self.sent_at <= now() + TIMER_SLACK - patience


class Schedule:
    """The intervals of checks, during a period in which calls are slow.

    Attributes:
        first: The first interval, in seconds.
        slow_since: When the period began.
        overdue: The period's first check that had no response within the first interval.
    """

    __slots__ = ("_slow_at", "first", "overdue", "slow_since")

    def __init__(self, first: float) -> None:
        self.first = first
        self.slow_since = 0.0
        self.overdue: UnaryCall | None = None
        self._slow_at = -math.inf  # when a call was last found to be slow

    def record_slow_call(self, instant: float) -> None:
        """Extend the period, or begin a new one."""
        if instant - self._slow_at > _RESET_AFTER * self.first:
            self.slow_since = instant
            self.overdue = None
        self._slow_at = instant

    @property
    def interval(self) -> float:
        """The current number of seconds between two checks of one kind."""
        longest = _LONGEST * self.first
        if self.overdue is not None:
            return longest

        grown = (self._slow_at - self.slow_since) * _GROWTH
        return min(max(grown, self.first), longest)

    @property
    def shows_overload(self) -> bool:
        """Whether a check has had a late response in this period. A dead member would have sent none."""
        overdue = self.overdue
        return overdue is not None and overdue.answer is not None


class SharedCheck:
    """One kind of check, sent at growing intervals on behalf of any number of slow calls.

    Whichever call finds it due sends it on its own connection. It is thread-safe without a mutex: a race costs at most
    an additional check.
    """

    __slots__ = ("_answered", "_latest", "_schedule")

    def __init__(self, schedule: Schedule) -> None:
        self._schedule = schedule
        self._latest = _Request(-math.inf, UnaryCall())
        self._answered = self._latest  # the newest of the earlier requests that had a response

    def send_if_due(self, since: float, send: Callable[[], UnaryCall]) -> None:
        """Record that a call is slow. Send a check if both `since` and the last check are an interval ago.

        Args:
            since: The start of the caller's wait, or of the silence. An earlier check says nothing about that.
            send: Sends the check.
        """
        instant = now()
        schedule = self._schedule
        schedule.record_slow_call(instant)

        # The first check that is itself slow switches to the longest interval.
        latest = self._latest
        if schedule.overdue is None and latest.is_unanswered(schedule.slow_since, patience=schedule.first):
            schedule.overdue = latest.call

        # An unanswered check does not prevent the next: it may be on a dead connection, or one that is no longer read.
        due = max(latest.sent_at, since) + schedule.interval
        if instant + TIMER_SLACK < due:
            return

        if latest.call.answer is not None:
            self._answered = latest

        # Store a placeholder first, so that other threads do not send a duplicate check while `send` is running.
        self._latest = _Request(instant, UnaryCall())
        self._latest = _Request(instant, send())

    def answer(self, since: float) -> bytes | Status | None:
        """Return the latest response, unless its check was sent before `since`."""
        for sent_at, call in (self._latest, self._answered):
            if call.answer is not None and sent_at >= since:
                return call.answer
        return None

    def shows_silence(self, since: float, patience: float) -> bool:
        """Return whether a check that was sent after `since` has had no response for `patience` seconds.

        An overloaded member gets longer.
        """
        if self._schedule.shows_overload:
            patience *= _OVERLOAD_PATIENCE
        return self._latest.is_unanswered(since, patience)


class Checks:
    """The checks that the slow calls to one address share, or those on one connection.

    Attributes:
        health: Whether the member responds at all.
        leader: Whether it has a leader, and in which term.
        schedule: Common to both, because an overloaded member is slow for every kind of call.
    """

    __slots__ = ("health", "leader", "schedule")

    def __init__(self, first_interval: float) -> None:
        self.schedule = Schedule(first_interval)
        self.health = SharedCheck(self.schedule)
        self.leader = SharedCheck(self.schedule)


class SilenceCheck:
    """Decides when to send a health check for the streams of a connection, and when its server counts as silent."""

    __slots__ = ("_sent_at",)

    def __init__(self) -> None:
        self._sent_at = -math.inf

    def silent_at(self, heard: float, quiet: float, patience: float, send: Callable[[], object]) -> float:
        """Send a check if one is due. Return when to call again, which is in the past if the server is silent.

        Args:
            heard: When data was last received. Any data counts as a response.
            quiet: Seconds without data after which a check is sent.
            patience: Seconds that the response may take.
            send: Sends the check.
        """
        if self._sent_at <= heard:  # no check is outstanding
            due = heard + quiet
            if due > now() + TIMER_SLACK:
                return due
            self._sent_at = now()
            send()
        return self._sent_at + patience
