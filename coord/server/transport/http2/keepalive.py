"""Closes connections whose clients are gone or ping too often."""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass

from coord.server.transport.http2.stream import ignore


@dataclass(frozen=True, slots=True)
class KeepalivePolicy:
    """Limits of a connection and its keepalive settings, named after those of gRPC.

    Attributes:
        max_concurrent_streams: calls that one connection may have open.
        min_ping_interval_s: clients that ping more often are disconnected.
        permit_without_stream: this interval also holds for clients without an open call. By default they may only ping
            every two hours.
        ping_after_s: the server pings a client that was silent for so long; 0 for never.
        ping_timeout_s: the connection is aborted if the client stays silent for so long after a ping.
    """

    max_concurrent_streams: int = 10_000
    min_ping_interval_s: float = 5.0
    permit_without_stream: bool = False
    ping_after_s: float = 7200.0
    ping_timeout_s: float = 20.0


_CLIENT_TIMEOUT_S = 120.0
"""How long a client may take to send its preface, and to read the last bytes before the connection is closed."""

_CLOSE_DELAY_S = 1.0
_PING_STRIKES_MAX = 2
_MIN_PING_INTERVAL_WITHOUT_STREAM_S = 7200.0


class KeepaliveMonitor:
    """Watches one client with a single timer: aborts the connection if it is gone, and counts its pings.

    Attributes:
        last_activity: instant of the loop at which the client last showed that it is there.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        policy: KeepalivePolicy,
        ping: Callable[[], None],
        abort: Callable[[], None],
    ) -> None:
        """`ping` sends a ping to the client, `abort` closes the connection at once."""
        self._loop = loop
        self._policy = policy
        self._ping = ping
        self._abort = abort
        self._last_ping = -math.inf  # from the client
        self._strikes = 0
        self.last_activity = loop.time()
        self._timer: asyncio.TimerHandle | None = None

    def await_preface(self) -> None:
        """Abort the connection if the client does not send its preface in time."""
        self._set_timer(self._loop.call_later(_CLIENT_TIMEOUT_S, self._abort))

    def schedule_ping(self) -> None:
        """Ping the client when it was silent for too long, and go on doing so."""
        after = self._policy.ping_after_s
        left = self.last_activity + after - self._loop.time()
        self._set_timer(self._loop.call_later(max(left, 0), self._check_activity) if after > 0 else None)

    def abort_when_flushed(self, unsent_bytes: Callable[[], int]) -> None:
        """Abort the connection a moment after the last bytes were sent, or when the client takes too long to read them.

        `unsent_bytes` returns how many bytes are left in the transport's write buffer.
        """
        deadline = self._loop.time() + _CLIENT_TIMEOUT_S
        self._set_timer(self._loop.call_later(_CLOSE_DELAY_S, self._abort_if_flushed, unsent_bytes, deadline))

    def _abort_if_flushed(self, unsent_bytes: Callable[[], int], deadline: float) -> None:
        if unsent_bytes() and self._loop.time() < deadline:
            self._set_timer(self._loop.call_later(_CLOSE_DELAY_S, self._abort_if_flushed, unsent_bytes, deadline))
        else:
            self._abort()

    def stop(self) -> None:
        """The connection is closed."""
        self._set_timer(None)
        self._ping = self._abort = ignore

    def pings_too_often(self, *, has_streams: bool, sent_data: bool) -> bool:
        """Count a ping from the client; returns whether it was one too many.

        Args:
            has_streams: The client has open calls.
            sent_data: The server sent data since the last ping. gRPC clients ping after they received data, to measure
                the bandwidth, so such a ping is always allowed.
        """
        now, previous = self.last_activity, self._last_ping
        self._last_ping = now
        if has_streams or self._policy.permit_without_stream:
            interval = self._policy.min_ping_interval_s
        else:
            interval = _MIN_PING_INTERVAL_WITHOUT_STREAM_S
        if sent_data:
            self._strikes = 0
        elif now - previous < interval:
            self._strikes += 1
        return self._strikes > _PING_STRIKES_MAX

    def _set_timer(self, timer: asyncio.TimerHandle | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = timer

    def _check_activity(self) -> None:
        if self._loop.time() - self.last_activity < self._policy.ping_after_s:
            self.schedule_ping()
            return
        self._ping()
        self._set_timer(self._loop.call_later(self._policy.ping_timeout_s, self._check_answer, self.last_activity))

    def _check_answer(self, last_activity: float) -> None:
        if self.last_activity == last_activity:
            self._abort()
        else:
            self.schedule_ping()
