"""Remembers the unanswered puts of a declared key, which a stalled member may apply minutes later.

A healthy server drops a request soon after its deadline. A member that was paused, or whose disk hung, applies it when
it resumes. Such a put is recognized by its lease, which no other process uses.
"""

from __future__ import annotations

import math
from typing import Final

from coord._backend.renewal import Session
from coord._core.model import LeaseState

STALL_SECONDS: Final = 300.0  # how long an unanswered put is remembered


class StalledPuts:
    """The sessions under which puts of one key got no response.

    There can be several if the key was declared again with another TTL. A lost session does not count, because a put
    under its lease fails or expires.

    Attributes:
        until: When the puts are forgotten.
    """

    def __init__(self) -> None:
        self.until = -math.inf
        self._sessions: list[Session] = []

    @property
    def sessions(self) -> list[Session]:
        """The sessions whose leases would keep a late put in the store."""
        return [session for session in self._sessions if session.state is not LeaseState.LOST]

    def add(self, session: Session, now: float) -> None:
        """Remember a put that got no response."""
        self.until = now + STALL_SECONDS
        self._include(session)

    def inherit(self, earlier: StalledPuts) -> None:
        """Also remember the puts of an earlier declaration of the key."""
        self.until = max(self.until, earlier.until)
        for session in earlier.sessions:
            self._include(session)

    def may_arrive(self, now: float) -> bool:
        """Return whether a put is still expected."""
        return now < self.until and bool(self.sessions)

    def session_of(self, lease: int) -> Session | None:
        """Return the session that has this lease, or None if no unanswered put had it."""
        return next((session for session in self.sessions if session.lease == lease), None)

    def _include(self, session: Session) -> None:
        if session not in self._sessions:
            self._sessions = [*self.sessions, session]
