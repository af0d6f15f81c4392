"""Sends and acknowledges pings, and closes connections whose clients are unresponsive or ping too often."""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass

from coord._wire import frames
from coord.server.transport.http2.stream import ignore


@dataclass(frozen=True, slots=True)
class KeepalivePolicy:
    """Connection limits and keepalive settings, mostly named after their gRPC equivalents.

    Attributes:
        max_concurrent_streams: Maximum number of open calls per connection.
        min_ping_interval_s: Clients that ping more often are disconnected.
        permit_without_stream: Apply this interval to clients without an open call. By default they may only ping every
            two hours.
        ping_after_s: Ping a client that has been silent for this long; 0 for never.
        ping_timeout_s: Abort the connection if the client stays silent for this long after a ping.
        max_acknowledgement_delay_s: How long a delayed ping acknowledgement waits for other output. With 100 busy
            connections, separate acknowledgements were half of the server's writes. A client whose timeout for a ping
            is shorter than this delay may drop a healthy connection; gRPC's default is 20 seconds.
    """

    max_concurrent_streams: int = 10_000
    min_ping_interval_s: float = 5.0
    permit_without_stream: bool = False
    ping_after_s: float = 7200.0
    ping_timeout_s: float = 20.0
    max_acknowledgement_delay_s: float = 0.2


_CLIENT_TIMEOUT_S = 120.0
"""How long a client may take to send its preface, and to read the last bytes before the connection is closed."""

_MIN_ACKNOWLEDGEMENT_DELAY_S = 0.05
"""Delay for acknowledging a ping that follows a response. To estimate bandwidth, grpc-go pings after every response
unless a ping is outstanding. Immediate acknowledgements double the packets of a client that sends one request at a
time."""

_KEEPALIVE_PING = frames.frame(frames.PING, 0, 0, b"are you?")
_CLOSE_DELAY_S = 1.0
_PING_STRIKES_MAX = 2
_MIN_PING_INTERVAL_WITHOUT_STREAM_S = 7200.0


class KeepaliveMonitor:
    """Monitors one client: counts and acknowledges its pings, and aborts the connection if it is unresponsive.

    Attributes:
        last_activity: The loop time of the client's last activity.
        acknowledge_at: The loop time from which `take_acknowledgement` should be called; infinite if none is delayed.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        policy: KeepalivePolicy,
        write: Callable[[bytes], None],
        abort: Callable[[], None],
    ) -> None:
        """`write` sends a frame to the client; `abort` closes the connection immediately."""
        self._loop = loop
        self._policy = policy
        self._write = write
        self._abort = abort
        self._last_ping = -math.inf  # from the client
        self._strikes = 0
        self._acknowledgement = b""  # a delayed frame
        self._acknowledgement_timer: asyncio.TimerHandle | None = None
        self.acknowledge_at = math.inf
        self.last_activity = loop.time()
        self._timer: asyncio.TimerHandle | None = None

    def await_preface(self) -> None:
        """Abort the connection if the client does not send its preface in time."""
        self._set_timer(self._loop.call_later(_CLIENT_TIMEOUT_S, self._abort))

    def schedule_ping(self) -> None:
        """Start pinging the client whenever it has been silent for too long, unless the policy disables pings.

        Either way, this replaces the timer of `await_preface`.
        """
        interval = self._policy.ping_after_s
        remaining = self.last_activity + interval - self._loop.time()
        if interval > 0:
            self._set_timer(self._loop.call_later(max(remaining, 0), self._check_activity))
        else:
            self._set_timer(None)

    def abort_when_flushed(self, unsent_bytes: Callable[[], int]) -> None:
        """Abort the connection shortly after the last bytes are sent, or when the client takes too long to read them.

        `unsent_bytes` returns how many bytes are left in the transport's write buffer.
        """
        self._write = ignore  # the connection is half-closed
        deadline = self._loop.time() + _CLIENT_TIMEOUT_S
        self._set_timer(self._loop.call_later(_CLOSE_DELAY_S, self._abort_if_flushed, unsent_bytes, deadline))

    def _abort_if_flushed(self, unsent_bytes: Callable[[], int], deadline: float) -> None:
        if unsent_bytes() and self._loop.time() < deadline:
            self._set_timer(self._loop.call_later(_CLOSE_DELAY_S, self._abort_if_flushed, unsent_bytes, deadline))
        else:
            self._abort()

    def stop(self) -> None:
        """Stop monitoring a closed connection."""
        self._set_timer(None)
        self._write = ignore
        self._abort = ignore

    def pings_too_often(self, *, has_streams: bool, sent_data: bool) -> bool:
        """Count a ping from the client, and return whether more than `_PING_STRIKES_MAX` have come too early.

        Args:
            has_streams: The client has open calls.
            sent_data: The server sent data since the last ping. gRPC clients ping after receiving data to estimate
                bandwidth, so such a ping is always allowed.
        """
        now = self.last_activity  # when the latest input arrived, which includes this ping
        previous = self._last_ping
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

    def acknowledge_ping(self, payload: bytes, *, after_data: bool) -> None:
        """Acknowledge a ping: shortly if it is the first since the server sent data, otherwise immediately."""
        may_delay = after_data and not self._acknowledgement
        self._acknowledgement += frames.frame(frames.PING, frames.ACK, 0, payload)

        if may_delay:
            # From `acknowledge_at`, it is sent with any other output. The timer sends it if there is none.
            self.acknowledge_at = self.last_activity + _MIN_ACKNOWLEDGEMENT_DELAY_S
            max_delay = self._policy.max_acknowledgement_delay_s
            self._acknowledgement_timer = self._loop.call_later(max_delay, self._acknowledge)
        else:
            self._acknowledge()

    def take_acknowledgement(self) -> bytes:
        """Return the delayed acknowledgement, which the caller must send."""
        if self._acknowledgement_timer is not None:
            self._acknowledgement_timer.cancel()

        acknowledgement = self._acknowledgement
        self._acknowledgement = b""
        self.acknowledge_at = math.inf
        self._acknowledgement_timer = None
        return acknowledgement

    def _acknowledge(self) -> None:
        self._write(self.take_acknowledgement())

    def _set_timer(self, timer: asyncio.TimerHandle | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = timer

    def _check_activity(self) -> None:
        """Ping the client if it has been silent for too long, and otherwise check again later."""
        if self._loop.time() - self.last_activity < self._policy.ping_after_s:
            self.schedule_ping()
            return

        self._write(_KEEPALIVE_PING)
        self._set_timer(self._loop.call_later(self._policy.ping_timeout_s, self._check_answer, self.last_activity))

    def _check_answer(self, last_activity: float) -> None:
        """Abort the connection if the client has been silent since the ping. Any activity counts as a response."""
        if self.last_activity == last_activity:
            self._abort()
        else:
            self.schedule_ping()
