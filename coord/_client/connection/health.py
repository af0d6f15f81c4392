"""Tracks whether the servers are reachable, from the results of calls, lease renewals and watches."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from typing import Final

from coord._core import fork
from coord._core.error_groups import TRANSIENT
from coord._core.model import ConnectionState, Health
from coord._core.waiting import Listeners
from coord.errors import CoordError

logger = logging.getLogger("coord.connection")


SUSPENDED_SECONDS: Final = 3.0
"""The client is SUSPENDED after 3 seconds without a response. A restart or a leader election takes less time."""


class HealthMonitor:
    """Tracks and logs whether the servers respond. Shared by all connections of a client. Thread-safe.

    Attributes:
        health: The current state.
        steady: Whether the last report was a success, so that further successes need not be reported.
    """

    def __init__(self) -> None:
        self.after_fork()
        fork.reset_in_child(self)

    def after_fork(self) -> None:
        """Reset to the NEW state: a forked child inherits neither connections nor listeners."""
        self.health = Health(ConnectionState.NEW, time.time())
        self.steady = False
        self._failing_since: float | None = None
        self._reason: CoordError | None = None
        self._logged = False
        self._listeners = Listeners()
        self._lock = threading.RLock()  # reentrant, because a signal handler may interrupt a report and make a call

    def failed(self, error: CoordError, now: float, servers: str) -> None:
        """Report a request that got no response from any server."""
        with self._lock:
            self.steady = False
            if self._failing_since is None:
                self._failing_since, self._reason = now, error
            if not isinstance(error, TRANSIENT):
                # For example "cannot create the directory", which is more informative than "connection refused".
                self._reason = error
            seconds = now - self._failing_since
            if seconds < SUSPENDED_SECONDS or self._logged:
                return
            self._logged = True
            if self.health.ok:
                self._become(ConnectionState.SUSPENDED, self._reason)
            reason = self._reason
        # Log outside the lock, because a log handler may be slow.
        logger.warning("no response from %s for %.0f s: %s", servers, seconds, reason)

    def answered(self, now: float, servers: str) -> None:
        """Report a response or a watch event."""
        with self._lock:
            since, self._failing_since = self._failing_since, None
            was_logged, self._logged = self._logged, False
            self.steady = True
            if self.health.state is ConnectionState.NEW:
                self._become(ConnectionState.CONNECTED)
            elif not self.health.ok:
                self._become(ConnectionState.RECONNECTED)
        if was_logged and since is not None:
            logger.warning("%s is responding again after %.0f s", servers, now - since)

    def lease_lost(self, error: CoordError) -> None:
        """Report that a lease of this client has expired, or may have expired."""
        with self._lock:
            if self.health.state is not ConnectionState.LOST:
                self._become(ConnectionState.LOST, error)
            if self._failing_since is None:
                # The servers are reachable. Without this, an application that sends no more requests would stay LOST.
                self._become(ConnectionState.RECONNECTED)

    def _become(self, state: ConnectionState, error: CoordError | None = None) -> None:
        self.health = Health(state, time.time(), error)
        self._listeners.notify()

    def listen(self, listener: Callable[[], None]) -> Callable[[], None]:
        """Call `listener` after every change, in the reporting thread. Returns a function that removes it."""
        return self._listeners.add(listener)
