"""When to send the requests that check on a member while a call or a stream is waiting for it. No I/O.

A member is often slow because it is overloaded. If every slow call checked on it several times per second, the checks
would slow it down further, and cause more checks. Calls therefore share their checks, and send them less often the
longer the member stays slow.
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
"""The interval is this fraction of the time for which calls have been slow, so it delays a failover by no more."""

_LONGEST: Final = 8
"""The longest interval, as a multiple of the first."""

_RESET_AFTER: Final = 4
"""The intervals start over after this multiple of the first without a slow call. It cannot be 0: a caller that sends
one slow write after another has none that is slow at the start of each."""


class _Request(NamedTuple):
    sent_at: float
    call: UnaryCall


class SharedCheck:
    """One kind of check, sent at growing intervals on behalf of any number of slow calls.

    Whichever call finds it due sends it on its own connection. It is thread-safe without a mutex: a race costs at most
    an additional check.

    Args:
        first: The first interval, in seconds.
    """

    __slots__ = ("_answered", "_first", "_latest", "_needed_at", "_needed_since")

    def __init__(self, first: float) -> None:
        self._first = first
        self._needed_since = 0.0
        self._needed_at = -math.inf
        self._latest = _Request(-math.inf, UnaryCall())
        self._answered = self._latest  # the newest of the earlier requests that had a response

    @property
    def _interval(self) -> float:
        """The current number of seconds between two checks."""
        grown = (self._needed_at - self._needed_since) * _GROWTH
        return min(max(grown, self._first), _LONGEST * self._first)

    def send_if_due(self, since: float, send: Callable[[], UnaryCall]) -> None:
        """Record that a call is slow. Send a check if an interval has passed, both after `since` and the last one."""
        instant = now()
        if instant - self._needed_at > _RESET_AFTER * self._first:
            self._needed_since = instant
        self._needed_at = instant

        latest = self._latest
        if latest.call.answer is None and latest.sent_at >= since:
            # Wait for its response, but not forever: it may be on a dead connection, or on one that is no longer read.
            due = latest.sent_at + _LONGEST * self._first
        else:
            due = max(latest.sent_at, since) + self._interval
        if instant + TIMER_SLACK < due:
            return

        if latest.call.answer is not None:
            self._answered = latest
        self._latest = _Request(instant, UnaryCall())  # first, because other threads run while this one sends
        self._latest = _Request(instant, send())

    def answer(self, since: float) -> bytes | Status | None:
        """Return the latest response, unless its check was sent before `since`."""
        for sent_at, call in (self._latest, self._answered):
            if call.answer is not None and sent_at >= since:
                return call.answer
        return None

    def is_unanswered(self, since: float, patience: float) -> bool:
        """Return whether a check that was sent after `since` has had no response for `patience` seconds."""
        sent_at, call = self._latest
        return call.answer is None and since < sent_at <= now() + TIMER_SLACK - patience


class Checks:
    """The checks that the slow calls to one address share, or those on one connection.

    Attributes:
        health: Whether the member responds at all.
        leader: Whether it has a leader, and in which term.
    """

    __slots__ = ("health", "leader")

    def __init__(self, first_interval: float) -> None:
        self.health = SharedCheck(first_interval)
        self.leader = SharedCheck(first_interval)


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
