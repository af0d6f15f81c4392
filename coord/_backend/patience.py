"""Decides when callers that can do without the server stop waiting for it.

Only *silence* counts. A request that is slow while others get responses is part of a burst, which is what a limit is
for. Nor is the server blamed for time in which this process could not have read a response.
"""

from __future__ import annotations

import math
from typing import Final

from coord._core import clock
from coord._core.durations import CALL_SECONDS
from coord._core.waiting import Listeners

FIRST_CONTACT_SECONDS: Final = 2.0
"""The least patience for a client's first call, because the client may have to connect and log in."""

QUIET_SECONDS: Final = 1.0
"""How long further requests give up immediately, so that the callers who were waiting do not each start over."""


class ServerSilent(Exception):
    """The patience has run out. It is no `CoordError`, so that a recipe unwinds as after a cancellation."""


class Patience:
    """What the requests of one client with the same patience know about the server. Races only shift a verdict in time.

    Attributes:
        seconds: How long the server may be silent.
        heard_at: When the latest response arrived.
        written_at: The same for writes. A server with a stalled disk may answer only reads.
        ran_out: Notified whenever a caller has given up.
    """

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.heard_at = -math.inf
        self.written_at = -math.inf
        self.ran_out = Listeners()
        self._allowed = max(seconds, FIRST_CONTACT_SECONDS)
        self._excused_at = -math.inf
        self._quiet_until = -math.inf

    def heard(self, *, write: bool = False) -> None:
        """Record a response."""
        self.heard_at = clock.now()
        if write:
            self.written_at = self.heard_at

    def served(self) -> None:
        """Record that the server has decided a whole call, so the client is connected and has its permissions."""
        self._allowed = self.seconds

    def refused(self) -> None:
        """Record a refusal. A login can take longer than the patience every time, which would hide the next one."""
        self.heard_at = clock.now()
        self._allowed = max(self.seconds, CALL_SECONDS)

    def time_left(self, since: float, due: float = math.inf) -> float:
        """Return how much longer a caller waits that has begun at `since`. It had meant to ask again at `due`."""
        now = clock.now()
        if now < self._quiet_until:
            return 0.0
        if now - due > self.seconds / 4:  # the event loop was blocked, or the process did not run
            self._excused_at = now
        return max(0.0, max(since, self.heard_at, self._excused_at) + self._allowed - now)

    def give_up(self) -> ServerSilent:
        """Let all waiting callers give up, and return their error."""
        if (now := clock.now()) >= self._quiet_until:
            self._quiet_until = now + QUIET_SECONDS
            self.ran_out.notify()
        return ServerSilent(f"the server has not responded for {self.seconds:g} s")
