"""The client's side of an HTTP/2 connection that carries gRPC calls, without sockets.

`Exchange` turns calls into bytes to send, and received bytes into responses. `coord._client.http2.dialing` has the
same inside TLS, and the two transports, for threads and for asyncio, move the bytes.

Sources: RFC 9113; gRPC's PROTOCOL-HTTP2.md and http-grpc-status-mapping.md.
"""

from __future__ import annotations

import math
import struct
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, Generic, TypeVar
from urllib.parse import unquote

from coord._client.address import Endpoint
from coord._core.clock import now
from coord._system import sockets
from coord._wire import frames, status, statuses
from coord._wire.frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES,
    HEAD,
    HEADERS,
    PAYLOAD_MAX,
    PREFIX,
    PREFIX_BYTES,
    call_headers,
)
from coord._wire.hpack import LIST_BYTES, BadHeaders, Decoder, Header
from coord._wire.statuses import Status

CONNECT_SECONDS: Final = 2.0
"""Time for connecting, up to the server's SETTINGS frame. A frozen server accepts connections and never sends it."""

KEEPALIVE_SECONDS: Final = 10.0
"""Silence during a call after which the server is sent a PING. etcd refuses clients that do so every 5 s."""

KEEPALIVE_TIMEOUT_SECONDS: Final = 5.0
"""Time for the response to that PING."""

IDLE_SECONDS: Final = 10.0
"""A connection that was unused for longer is not used again: a firewall may have forgotten it silently."""

RECEIVE_BYTES: Final = 1 << 16
"""Size of a read. Python allocates this much each time; from 128 KiB on, the C library maps new pages for it, which
made a call a third slower."""


HEALTH_CHECK: Final = "/grpc.health.v1.Health/Check"
"""Called to see whether a server is there. Any answer will do, even "no such method". Not a PING, because Go's servers
end the connections of clients that send several without a call in between."""

SILENT_SERVER: Final = "the server accepts connections and says nothing"
DEAD_SERVER: Final = "the server gives no sign of life"
TIMED_OUT: Final = Status(statuses.DEADLINE_EXCEEDED, "Deadline Exceeded")

STREAM_WINDOW: Final = 8 << 20
"""Bytes that the server may send on one stream before its reader has taken them."""

_CONNECTION_CREDIT: Final = 1 << 30
"""Bytes after which the server may send as many again, on all streams together."""

_REMEMBERED_HEADERS: Final = 100

_PREFACE: Final = b"".join(
    (
        frames.PREFACE,
        frames.frame(
            *(frames.SETTINGS, 0, 0),
            frames.SETTING.pack(frames.ENABLE_PUSH, 0) + frames.SETTING.pack(frames.INITIAL_WINDOW_SIZE, STREAM_WINDOW),
        ),
        frames.frame(frames.WINDOW_UPDATE, 0, 0, frames.NUMBER.pack(frames.WINDOW_MAX - frames.DEFAULT_WINDOW)),
    )
)
_SETTINGS_ACK: Final = frames.frame(frames.SETTINGS, frames.ACK, 0)
_PING: Final = frames.frame(frames.PING, 0, 0, b"are you?")

_EMPTY_TABLE: Final = b"\x20"
"""Begins the first headers: we keep no HPACK table. Servers that offer a smaller one than usual expect to be told."""

_EMPTY: Final = memoryview(b"")
_NO_STATUS: Final = Status(statuses.INTERNAL, "the answer ended without a status")

_CODE_OF_HTTP_STATUS: Final = {
    b"400": statuses.INTERNAL,
    b"401": statuses.UNAUTHENTICATED,
    b"403": statuses.PERMISSION_DENIED,
    b"404": statuses.UNIMPLEMENTED,
    b"429": statuses.UNAVAILABLE,
    b"502": statuses.UNAVAILABLE,
    b"503": statuses.UNAVAILABLE,
    b"504": statuses.UNAVAILABLE,
}
_CODE_OF_RESET: Final = {
    frames.CANCEL: statuses.CANCELLED,
    frames.ENHANCE_YOUR_CALM: statuses.RESOURCE_EXHAUSTED,
}

Metadata = tuple[tuple[str, str], ...]


# --- Errors


class Broken(Exception):
    """A call got no response.

    Attributes:
        status: Why.
        sent: False if it is certain that the server did not get the whole request.
    """

    def __init__(self, why: Status, *, sent: bool) -> None:
        super().__init__(why.text)
        self.status = why
        self.sent = sent


class ConnectionEnded(Exception):
    """A connection ended. Not an `OSError`, which a signal handler may raise and which is then not ours to catch."""


class TimedOut(ConnectionEnded):
    """The time for a step was over."""


class ProtocolError(Exception):
    """The other side violates the rules of HTTP/2, or speaks another protocol."""


class ClientClosed(Exception):
    """The client was closed before the request was sent."""


def is_network_error(error: BaseException) -> bool:
    """Whether the operating system reported the error. One raised by a signal handler has no error number."""
    return not isinstance(error, OSError) or error.errno is not None


def reason(error: Exception) -> str:
    """Why a connection ended or was not made, in the words of the operating system."""
    return sockets.describe(error) if isinstance(error, OSError) else str(error)


# --- Connecting


def connect_deadline(until: float | None) -> float:
    """The time by which the server must have answered the first bytes, for a call that ends at `until`."""
    limit = now() + CONNECT_SECONDS
    return limit if until is None else min(limit, until)


def not_connected(why: str, until: float | None, *, timed_out: bool) -> Broken:
    """The error of a call that ends at `until` and could not be sent."""
    if timed_out and until is not None and now() >= until:
        return Broken(status.CONNECT_TIMED_OUT, sent=False)
    return Broken(status.unreached(why), sent=False)


def check_health(answer: bytes | Status) -> None:
    """Check the response to `HEALTH_CHECK`, which a proxy may give for a server that it cannot reach.

    Raises:
        Broken: If there is no server behind the connection.
    """
    if isinstance(answer, Status) and answer.code == statuses.UNAVAILABLE and answer != status.NOT_TAKEN:
        raise Broken(status.unreached(answer.text), sent=False)


def health_check_failed(broken: Broken, until: float | None) -> Broken:
    """The error of a call that ends at `until`, whose `HEALTH_CHECK` got no response."""
    timed_out = broken.status is TIMED_OUT
    return not_connected(DEAD_SERVER if timed_out else broken.status.text, until, timed_out=timed_out)


class Headers:
    """Encodes the headers of requests to one endpoint, and keeps them: most calls have the same."""

    def __init__(self, endpoint: Endpoint) -> None:
        # Go's HTTP/2 refuses the path of a Unix socket as a malformed host.
        self._authority = "localhost" if endpoint.address.startswith("unix:") else endpoint.address
        self._secure = endpoint.secure
        self._known: dict[tuple[str, Metadata | None, int | None], bytes] = {}

    def of(self, path: str, until: float | None, metadata: Metadata | None) -> bytes:
        """The headers of a call to the method at `path` that ends at `until`."""
        seconds = None if until is None else max(1, math.ceil(until - now()))
        found = self._known.get((path, metadata, seconds))
        if found is None:
            if len(self._known) >= _REMEMBERED_HEADERS:
                self._known.clear()
            found = call_headers(self._authority, path, seconds, metadata or (), secure=self._secure)
            self._known[path, metadata, seconds] = found
        return found


# --- Calls


@dataclass(slots=True, eq=False)
class UnaryCall:
    """A call with one request and one response.

    Attributes:
        answer: The response message, or the status that came instead; None until then.
        sent: Whether the whole request was handed out to be sent. Before that the server cannot apply it.
        stream_id: 0 before the call begins.
        open_ended: Whether more requests may follow.
        unsent: The part of the request that the server's windows have no room for.
        window: What the stream's own window has room for; only kept while something is unsent.
        parts: What was received of the response.
        received: Bytes received since the window was last extended for the server.
    """

    answer: bytes | Status | None = None
    sent: bool = False
    stream_id: int = 0
    open_ended: bool = False
    unsent: memoryview = _EMPTY
    window: int = 0
    parts: list[bytes] = field(default_factory=list)
    received: int = 0

    def answered(self) -> None:
        """Called once `answer` is set."""

    def take(self, data: bytes) -> None:
        """Take a part of the response.

        Raises:
            ProtocolError: If it cannot be read.
        """
        self.parts.append(data)

    def result(self, status: Status) -> bytes | Status:
        """The response of a call that ended with `status`."""
        if status.code:
            return status
        whole = b"".join(self.parts)
        if len(whole) < PREFIX_BYTES:
            return Status(statuses.INTERNAL, "the response has no message")
        compressed, size = PREFIX.unpack_from(whole)
        if compressed or size != len(whole) - PREFIX_BYTES:
            return Status(statuses.INTERNAL, "the response is compressed, or has several messages")
        return whole[PREFIX_BYTES:]

    @property
    def reader_is_behind(self) -> bool:
        """Whether the server has to wait until received messages are read."""
        return False


@dataclass(slots=True, eq=False)
class StreamCall(UnaryCall):
    """A call with any number of messages in both directions. Its `answer` is the status with which it ended.

    Attributes:
        messages: Received and not yet read.
    """

    messages: deque[bytes] = field(default_factory=deque)
    _size: int = 0  # of all parts
    _needed: int = PREFIX_BYTES  # size at which there is something to do

    def take(self, data: bytes) -> None:
        """Take a part of the responses.

        Raises:
            ProtocolError: If a message is compressed, which was not offered.
        """
        self.parts.append(data)
        self._size += len(data)
        if self._size < self._needed:
            return
        whole, position, self._needed = b"".join(self.parts), 0, PREFIX_BYTES
        while self._size - position >= PREFIX_BYTES:
            compressed, size = PREFIX.unpack_from(whole, position)
            if compressed:
                raise ProtocolError("the server sent a compressed message")
            begin, end = position + PREFIX_BYTES, position + PREFIX_BYTES + size
            if end > self._size:
                self._needed = end - position
                break
            self.messages.append(whole[begin:end])
            position = end
        self.parts = [whole[position:]]
        self._size -= position

    def result(self, status: Status) -> Status:
        """The status itself: the messages are read one by one."""
        return status

    @property
    def reader_is_behind(self) -> bool:
        """Whether complete messages wait for the reader."""
        return bool(self.messages)


C = TypeVar("C", bound=UnaryCall)


class Exchange(Generic[C]):
    """The client's side of one connection. Every method returns the bytes to be sent next, which may be none.

    Attributes:
        established: Whether the server has sent its settings.
        calls: The calls in progress, by stream.
        exhausted: Whether no further call can begin on this connection.
    """

    __slots__ = (
        *("_decoder", "_header_block", "_headers_end_stream", "_max_streams", "_next_id", "_outgoing", "_queue"),
        *("_received", "_rest", "_unsent", "_window", "_window_grew", "_window_of_stream"),
        *("calls", "established", "exhausted"),
    )

    def __init__(self) -> None:
        self.established = False
        self.calls: dict[int, C] = {}
        self.exhausted = False
        self._next_id = 1
        self._max_streams = frames.ID_MASK  # until the server names a limit
        self._queue: dict[C, tuple[bytes, bytes | None]] = {}  # calls that wait for a free stream
        self._outgoing: list[bytes] = []
        self._unsent: dict[int, C] = {}  # calls with a request that was not sent completely
        self._window = self._window_of_stream = frames.DEFAULT_WINDOW
        self._window_grew = False
        self._received = 0  # bytes of data since the connection's window was last extended for the server
        self._rest = b""  # the beginning of a frame
        self._decoder: Decoder[Status | None] = Decoder(_read_headers)
        self._header_block = b""  # of headers that continue in the next frame
        self._headers_end_stream = False

    # --- what the transport does

    def preface(self) -> bytes:
        """The first bytes of a connection."""
        return _PREFACE

    def start(self, call: C, headers: bytes, message: bytes | None) -> bytes:
        """Begin a call, or queue it while the server accepts no more streams.

        `message` is the first request; only an open-ended stream can begin without one.
        """
        if self.exhausted:
            call.answer = status.NOT_TAKEN
            call.answered()
            return b""
        if len(self.calls) < self._max_streams:
            self._begin(call, headers, message)
        else:
            self._queue[call] = headers, message
        return self._flush()

    def send(self, stream: C, message: bytes) -> bytes:
        """Send one more message on an open-ended stream."""
        if stream.answer is None:
            stream.unsent = memoryview(b"".join((stream.unsent, PREFIX.pack(0, len(message)), message)))
            if stream.stream_id:
                self._resume(stream)
        return self._flush()

    def consumed(self, stream: C) -> bytes:
        """The reader has taken a message of this stream."""
        if stream.answer is None:
            self._extend_window(stream)
        return self._flush()

    def cancel(self, call: C) -> bytes:
        """End a call whose response nobody waits for."""
        if call.answer is None:
            self._end(call, Status(statuses.CANCELLED, "the call was cancelled"), reset=True)
        return self._flush()

    def ping(self) -> bytes:
        """Ask the server for a response."""
        return _PING

    def receive(self, data: bytes) -> bytes:
        """Take what was received.

        Raises:
            ProtocolError: If the server does not speak HTTP/2.
        """
        if self._rest:
            data = self._rest + data
        if not self.established and (
            data.startswith(b"\x15\x03") or b"HTTPS server" in data
        ):  # a TLS alert; Go's words
            raise ProtocolError("the server expects TLS; use https:// instead of http://")
        position, size = 0, len(data)
        while size - position >= FRAME_BYTES:
            high, low, kind, flags, stream_id = HEAD.unpack_from(data, position)
            begin = position + FRAME_BYTES
            end = begin + (high << 8 | low)
            if end - begin > PAYLOAD_MAX or not (self.established or kind == frames.SETTINGS):
                raise ProtocolError("the server does not speak HTTP/2")
            if end > size:
                break
            position = end
            if kind == DATA:
                self._receive_data(stream_id, flags, data[begin:end])
            elif kind == HEADERS or kind == frames.CONTINUATION:
                self._receive_headers(stream_id, kind, flags, data[begin:end])
            else:
                self._receive_control(stream_id, kind, flags, data[begin:end])
        self._rest = data[position:]
        return self._flush()

    @property
    def waiting(self) -> list[C]:
        """All calls without a response."""
        return [*self.calls.values(), *self._queue]

    @property
    def closed(self) -> str:
        """The message for a connection that the server has closed."""
        return "the connection was closed" + ("" if self.established else f" at once; {self._likely_mistake}")

    _likely_mistake = "does the server expect https://?"

    # --- sending

    def _begin(self, call: C, headers: bytes, message: bytes | None) -> None:
        stream_id = call.stream_id = self._next_id
        self._next_id = stream_id + 2
        self.exhausted = self.exhausted or self._next_id > frames.ID_MASK
        self.calls[stream_id] = call
        if stream_id == 1:
            headers = _EMPTY_TABLE + headers
        if message is not None:
            size = len(message) + PREFIX_BYTES
            fits = size <= self._window and size <= self._window_of_stream and size <= PAYLOAD_MAX >= len(headers)
            if fits and not call.open_ended:
                self._window -= size
                call.sent = True
                self._outgoing.append(frames.request(stream_id, headers, message))
                return
            call.unsent = memoryview(b"".join((PREFIX.pack(0, len(message)), message, call.unsent)))
        call.window = self._window_of_stream
        self._outgoing.append(frames.headers(stream_id, headers))
        self._resume(call)

    def _resume(self, call: C) -> None:
        self._unsent[call.stream_id] = call
        self._send_unsent(call)

    def _send_unsent(self, call: C) -> None:
        """Send as much of a long request as the windows have room for."""
        while call.unsent and (room := min(self._window, call.window, PAYLOAD_MAX)) > 0:
            part, call.unsent = call.unsent[:room], call.unsent[room:]
            self._window -= len(part)
            call.window -= len(part)
            ends = not call.unsent and not call.open_ended
            self._outgoing.append(frames.frame(DATA, END_STREAM if ends else 0, call.stream_id, part))
        if not call.unsent and not call.open_ended:
            call.sent = True
            self._unsent.pop(call.stream_id, None)

    def _flush(self) -> bytes:
        """Everything that can be sent now, including parts of waiting requests."""
        if self._window_grew:
            self._window_grew = False
            for call in tuple(self._unsent.values()):
                if self._window <= 0:
                    break
                self._send_unsent(call)
        while self._queue and len(self.calls) < self._max_streams and not self.exhausted:
            call = next(iter(self._queue))
            self._begin(call, *self._queue.pop(call))
        outgoing = b"".join(self._outgoing)
        self._outgoing.clear()
        return outgoing

    def _end(self, call: C, answer: bytes | Status, *, reset: bool = False) -> None:
        """Finish a call; with `reset` the server is told that nothing more is sent or read."""
        if self._queue.pop(call, None) is None:
            del self.calls[call.stream_id]
            self._unsent.pop(call.stream_id, None)
        if reset and call.stream_id:
            code = frames.NUMBER.pack(frames.CANCEL)
            self._outgoing.append(frames.frame(frames.RST_STREAM, 0, call.stream_id, code))
        call.answer = answer
        call.answered()

    # --- receiving

    def _receive_data(self, stream_id: int, flags: int, data: bytes) -> None:
        self._received += len(data)
        if self._received >= _CONNECTION_CREDIT:
            self._outgoing.append(frames.frame(frames.WINDOW_UPDATE, 0, 0, frames.NUMBER.pack(self._received)))
            self._received = 0
        call = self.calls.get(stream_id)
        if call is not None:
            call.take(_without_padding(data) if flags & frames.PADDED else data)
            call.received += len(data)
            if flags & END_STREAM:
                self._end(call, _NO_STATUS, reset=not call.sent)
            elif call.received >= STREAM_WINDOW // 2:
                self._extend_window(call)

    def _extend_window(self, call: C) -> None:
        """Let the server send more on this stream, unless its reader is behind."""
        if call.received >= STREAM_WINDOW // 2 and not call.reader_is_behind:
            more = frames.NUMBER.pack(call.received)
            self._outgoing.append(frames.frame(frames.WINDOW_UPDATE, 0, call.stream_id, more))
            call.received = 0

    def _receive_headers(self, stream_id: int, kind: int, flags: int, block: bytes) -> None:
        if kind == HEADERS:
            if flags & frames.PADDED:
                block = _without_padding(block)
            if flags & frames.PRIORITISED:
                block = block[5:]
            self._headers_end_stream = bool(flags & END_STREAM)
        else:
            block = self._header_block + block
        if not flags & END_HEADERS:
            if len(block) > LIST_BYTES:
                raise ProtocolError("the headers of an answer are too long")
            self._header_block = block
            return
        try:
            found = self._decoder.decode(block)
        except BadHeaders as error:
            raise ProtocolError(f"the headers of an answer cannot be read: {error}") from error
        call = self.calls.get(stream_id)
        if call is None or (found is None and not self._headers_end_stream):
            return
        if found is None:
            found = _NO_STATUS
        # A server may refuse before it has read the request, and a proxy's error page follows its status.
        self._end(call, call.result(found), reset=not (call.sent and self._headers_end_stream))

    def _receive_control(self, stream_id: int, kind: int, flags: int, payload: bytes) -> None:
        try:
            if kind == frames.SETTINGS and not flags & frames.ACK:
                self.established = True
                self._outgoing.append(_SETTINGS_ACK)
                self._apply_settings(payload)
            elif kind == frames.PING and not flags & frames.ACK:
                self._outgoing.append(frames.frame(frames.PING, frames.ACK, 0, payload))
            elif kind == frames.WINDOW_UPDATE:
                self._grow_window(stream_id, frames.NUMBER.unpack(payload)[0] & frames.ID_MASK)
            elif kind == frames.RST_STREAM and stream_id in self.calls:
                self._end(self.calls[stream_id], _reset_status(frames.NUMBER.unpack(payload)[0]))
            elif kind == frames.PUSH_PROMISE:
                raise ProtocolError("the server pushes a response, which was disabled")
            elif kind == frames.GOAWAY:
                self.exhausted = True
                last = frames.NUMBER.unpack_from(payload)[0] & frames.ID_MASK
                for refused in [each for each in self.waiting if each.stream_id > last or not each.stream_id]:
                    self._end(refused, status.NOT_TAKEN)
        except struct.error as error:
            raise ProtocolError(f"a frame of type {kind} has a wrong size: {len(payload)} bytes") from error

    def _apply_settings(self, payload: bytes) -> None:
        self._window_grew = True
        for name, value in frames.SETTING.iter_unpack(payload):
            if name == frames.INITIAL_WINDOW_SIZE:
                for call in self._unsent.values():
                    call.window += value - self._window_of_stream
                self._window_of_stream = value
            elif name == frames.MAX_CONCURRENT_STREAMS:
                self._max_streams = value

    def _grow_window(self, stream_id: int, more: int) -> None:
        if not stream_id:
            self._window += more
        elif stream_id in self._unsent:
            self._unsent[stream_id].window += more
        self._window_grew = bool(self._unsent)


def _reset_status(code: int) -> Status:
    if code == frames.REFUSED_STREAM:
        return status.NOT_TAKEN
    return Status(_CODE_OF_RESET.get(code, statuses.INTERNAL), f"Received RST_STREAM with error code {code}")


def _without_padding(payload: bytes) -> bytes:
    if not payload or payload[0] >= len(payload):
        raise ProtocolError("a frame has more padding than content")
    return payload[1 : len(payload) - payload[0]]


def _read_headers(headers: Sequence[Header]) -> Status | None:
    """The status in these headers; None for those at the beginning of a response."""
    given = dict(headers)
    code = given.get(b"grpc-status")
    if code is not None:
        text = unquote(given.get(b"grpc-message", b"").decode("latin-1"))
        return Status(int(code) if code.isdigit() and len(code) <= 2 else statuses.UNKNOWN, text)
    http = given.get(b":status", b"200")
    if http == b"200" or http.startswith(b"1"):
        return None
    text = f"Received http2 header with status: {http.decode('latin-1')}"
    return Status(_CODE_OF_HTTP_STATUS.get(http, statuses.UNKNOWN), text)
