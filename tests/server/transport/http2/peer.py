"""An HTTP/2 client for server tests, based on the `h2` library, which rejects protocol violations.

There is no network and no waiting: data sent by one side is delivered to the other synchronously.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

import h2.config
import h2.connection
import h2.events

from coord._wire.hpack import Header
from coord.server.transport.grpc_calls import GrpcConnection
from coord.server.transport.grpc_server import GrpcServer
from coord.server.transport.http2.connection import Connection
from coord.server.transport.http2.keepalive import KeepalivePolicy
from coord.server.transport.http2.stream import Stream

HEADERS = [
    (":method", "POST"),
    (":scheme", "http"),
    (":authority", "here"),
    (":path", "/service/Method"),
    ("te", "trailers"),
    ("content-type", "application/grpc"),
]


class Timer:
    """A scheduled callback."""

    def __init__(self, at: float, callback: Callable[..., object], *args: object) -> None:
        self.at = at
        self.callback: Callable[[], object] | None = partial(callback, *args)

    def cancel(self) -> None:
        self.callback = None


class Loop:
    """An event loop with simulated time."""

    def __init__(self) -> None:
        self.now = 1000.0
        self._timers: list[Timer] = []

    def time(self) -> float:
        return self.now

    def call_soon(self, callback: Callable[..., object], *args: object) -> Timer:
        return self.call_later(0, callback, *args)

    def call_later(self, delay: float, callback: Callable[..., object], *args: object) -> Timer:
        self._timers.append(Timer(self.now + delay, callback, *args))
        return self._timers[-1]

    def advance(self, seconds: float = 0.0) -> None:
        """Advance the clock and run the callbacks that are due."""
        until = self.now + seconds
        while due := [timer for timer in self._timers if timer.at <= until]:
            timer = min(due, key=lambda candidate: candidate.at)
            self._timers.remove(timer)
            self.now = max(self.now, timer.at)
            if timer.callback is not None:
                timer.callback()
        self.now = until


class Network:
    """A transport that keeps the written data. Its write buffer is full at `capacity` bytes."""

    def __init__(self, capacity: float = float("inf")) -> None:
        self.connection: Connection
        self.written = b""
        self.capacity = capacity
        self.closed = self.aborted = self.ended = self.reading_paused = False

    def write(self, data: bytes) -> None:
        self.written += data
        if len(self.written) > self.capacity and not self.connection.writer.paused:
            self.connection.pause_writing()

    def take(self) -> bytes:
        """Return the written data to the client, which empties the write buffer."""
        data = self.written
        self.written = b""
        if self.connection.writer.paused:
            self.connection.resume_writing()
        return data

    def close(self) -> None:
        self.closed = True

    def abort(self) -> None:
        self.closed = self.aborted = True

    def get_write_buffer_size(self) -> int:
        return len(self.written)

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self.ended = True

    def is_closing(self) -> bool:
        return self.closed

    def pause_reading(self) -> None:
        self.reading_paused = True

    def resume_reading(self) -> None:
        self.reading_paused = False

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return {"peername": ("127.0.0.1", 40000)}.get(name, default)


class Client:
    """A connection to `server`, and the client at its other end."""

    def __init__(self, server: Any, *, loop: Any = None, capacity: float = float("inf")) -> None:
        self.loop = loop or Loop()
        self.network = Network(capacity)
        kind = GrpcConnection if isinstance(server, GrpcServer) else Connection
        self.connection = kind(server, cast(asyncio.AbstractEventLoop, self.loop))
        self.network.connection = self.connection
        self.connection.connection_made(self.network)
        self.h2 = h2.connection.H2Connection(h2.config.H2Configuration(header_encoding="utf-8"))
        self.events: list[h2.events.Event] = []

    def connect(self) -> Client:
        self.h2.initiate_connection()
        self.exchange()
        return self

    def exchange(self) -> None:
        """Transfer data in both directions until neither side has more to send."""
        while True:
            if isinstance(self.loop, Loop):
                self.loop.advance()
            if data := self.h2.data_to_send():
                self.connection.data_received(data)
            elif received := self.network.take():
                self.events += self.h2.receive_data(received)
            else:
                return

    def read(self) -> None:
        """Receive data without sending any."""
        self.events += self.h2.receive_data(self.network.take())

    def open(self, headers: Sequence[tuple[str, str]] = HEADERS, *, end: bool = False) -> int:
        stream_id = self.h2.get_next_available_stream_id()
        self.h2.send_headers(stream_id, headers, end_stream=end)
        return stream_id

    def request(self, body: bytes, headers: Sequence[tuple[str, str]] = HEADERS) -> int:
        """Send a complete request and receive the response, if available."""
        stream_id = self.open(headers)
        self.h2.send_data(stream_id, body, end_stream=True)
        self.exchange()
        return stream_id

    def events_of(self, stream_id: int, *kinds: type[Any]) -> list[Any]:
        """Return the events of these types on one stream."""
        return [
            event for event in self.events if isinstance(event, kinds) and getattr(event, "stream_id", 0) == stream_id
        ]

    def body(self, stream_id: int) -> bytes:
        return b"".join(event.data for event in self.events_of(stream_id, h2.events.DataReceived))

    def status(self, stream_id: int) -> tuple[int, str] | None:
        """Return the gRPC status code and message, or None if not received yet."""
        for event in self.events_of(stream_id, h2.events.TrailersReceived, h2.events.ResponseReceived):
            found = dict(event.headers)
            if "grpc-status" in found:
                return int(found["grpc-status"]), found.get("grpc-message", "")
        return None


class Echo(Stream):
    """A call that responds with the request, or with its entry in `responses`."""

    deferrable = True

    def __init__(self, connection: Connection, stream_id: int, responses: dict[bytes, bytes]) -> None:
        super().__init__(stream_id)
        self.connection = connection
        self.responses = responses
        self.request = b""
        self.is_cancelled = False

    def data_received(self, data: bytes) -> None:
        self.request += data
        if self.complete:
            self.connection.writer.respond(self, self.responses.get(self.request, self.request))

    def cancelled(self) -> None:
        self.is_cancelled = True


class EchoServer:
    """Opens an `Echo` for each request."""

    def __init__(self, keepalive: KeepalivePolicy | None = None, responses: dict[bytes, bytes] | None = None) -> None:
        self.keepalive = keepalive or KeepalivePolicy()
        self.responses = responses or {}
        self.headers: list[Any] = []
        self.calls: list[Echo] = []
        self.open = 0
        self.other_protocol = b""

    def parse_headers(self, headers: Sequence[Header]) -> Any:
        return tuple(headers)

    def open_stream(self, connection: Connection, stream_id: int, headers: Any) -> None:
        self.headers.append(headers)
        self.calls.append(Echo(connection, stream_id, self.responses))
        connection.streams[stream_id] = self.calls[-1]

    def connection_opened(self, connection: Connection) -> None:
        self.open += 1

    def switch_protocol(self, connection: Connection, received: bytes) -> None:
        self.other_protocol = received

    def connection_closed(self, connection: Connection) -> None:
        self.open -= 1
