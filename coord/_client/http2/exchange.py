"""The client side of an HTTP/2 connection that carries gRPC calls. No I/O.

`Exchange` turns calls into bytes to send, and received bytes into responses. `coord._client.http2.dialing` wraps it in
TLS, and the threaded and asyncio transports move the bytes.

Sources: RFC 9113; gRPC's PROTOCOL-HTTP2.md and http-grpc-status-mapping.md.
"""

from __future__ import annotations

import struct
from collections import OrderedDict, deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, Generic, TypeVar
from urllib.parse import unquote

from coord._wire import error_mapping, frames, statuses
from coord._wire.frames import DATA, END_STREAM, FRAME_BYTES, HEAD, HEADERS, PAYLOAD_MAX, PREFIX, PREFIX_BYTES
from coord._wire.hpack import LIST_BYTES, BadHeaders, Decoder, Header
from coord._wire.statuses import Status

STREAM_WINDOW: Final = 8 << 20
"""Bytes the server may send on one stream before the reader consumes them."""

_CONNECTION_CREDIT: Final = 1 << 30
"""Bytes received across all streams before the connection window is replenished."""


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
"""Prefix of the first header block. Sets the HPACK table size to 0, as servers with a small table require."""

_EMPTY: Final = memoryview(b"")
_NO_STATUS: Final = Status(statuses.INTERNAL, "the response ended without a status")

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


class TransportError(Exception):
    """A call got no response message. Distinct from `OSError`, which a signal handler may raise.

    Attributes:
        status: The reason. A plain message implies the code UNAVAILABLE.
        sent: False if the server definitely did not receive the whole request.
    """

    def __init__(self, why: Status | str, *, sent: bool = True) -> None:
        self.status = Status(statuses.UNAVAILABLE, why) if isinstance(why, str) else why
        self.sent = sent
        super().__init__(self.status.text)


class ProtocolError(TransportError):
    """The peer violated HTTP/2 or speaks a different protocol."""


@dataclass(slots=True, eq=False)
class UnaryCall:
    """A call with one request and one response.

    Attributes:
        answer: The response message or error status, or None while pending.
        sent: Whether the whole request was passed to the transport. Until then, the server cannot apply it.
        stream_id: 0 before the call begins.
        open_ended: Whether more requests may follow.
        unsent: The part of the request that is blocked by flow control.
        window: The stream's remaining send window. Tracked only while there is unsent data.
        parts: The response data received so far.
        received: Bytes received since the last window update.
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
        """Process a chunk of the response.

        Raises:
            ProtocolError: If it is malformed.
        """
        self.parts.append(data)

    def result(self, status: Status) -> bytes | Status:
        """Return the result of a call that ended with `status`."""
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
    """A bidirectional streaming call. Its `answer` is the final status.

    Attributes:
        messages: Messages received but not yet read.
    """

    messages: deque[bytes] = field(default_factory=deque)
    _size: int = 0  # total size of all parts
    _needed: int = PREFIX_BYTES  # bytes needed before parsing can continue

    def take(self, data: bytes) -> None:
        """Process a chunk of the response stream.

        Raises:
            ProtocolError: If a message is compressed, which was not negotiated.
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
        """Return the status. Messages are read individually."""
        return status

    @property
    def reader_is_behind(self) -> bool:
        """Whether complete messages are waiting to be read."""
        return bool(self.messages)


C = TypeVar("C", bound=UnaryCall)


class Exchange(Generic[C]):
    """The client side of one connection. Every method returns the bytes to send next, which may be empty.

    Attributes:
        established: Whether the server has sent its settings.
        calls: The calls in progress, by stream.
        exhausted: Whether the connection can no longer start new calls.
    """

    def __init__(self) -> None:
        self.established = False
        self.calls: dict[int, C] = {}
        self.exhausted = False
        self._next_id = 1
        self._max_streams = frames.ID_MASK  # until the server advertises a limit
        # Both queues are ordered dicts, because finding the first key of a dict takes longer with each removal.
        self._queue: OrderedDict[C, tuple[bytes, bytes | None]] = OrderedDict()  # calls waiting for a free stream
        self._blocked: OrderedDict[C, None] = OrderedDict()  # calls waiting for the connection's window
        self._outgoing: list[bytes] = []
        self._unsent: dict[int, C] = {}  # open-ended streams, and calls with a partially sent request
        self._window = self._window_of_stream = frames.DEFAULT_WINDOW
        self._received = 0  # data bytes received since the last connection window update
        self._rest = b""  # an incomplete frame
        self._decoder: Decoder[Status | None] = Decoder(_read_headers)
        self._header_block = b""  # header block that continues in the next frame
        self._headers_end_stream = False

    # --- what the transport does

    def preface(self) -> bytes:
        """Return the connection preface."""
        return _PREFACE

    def start(self, call: C, headers: bytes, message: bytes | None) -> bytes:
        """Begin a call, or queue it if the server's stream limit has been reached.

        `message` is the first request; only an open-ended stream can begin without one.
        """
        if self.exhausted:
            call.answer = error_mapping.NOT_TAKEN
            call.answered()
            return b""
        if len(self.calls) < self._max_streams:
            self._begin(call, headers, message)
        else:
            self._queue[call] = headers, message
        return self._flush()

    def send(self, stream: C, message: bytes) -> bytes:
        """Send another message on an open-ended stream."""
        if stream.answer is None:
            stream.unsent = memoryview(b"".join((stream.unsent, PREFIX.pack(0, len(message)), message)))
            if stream.stream_id:
                self._send_unsent(stream)
        return self._flush()

    def consumed(self, stream: C) -> bytes:
        """Record that the reader consumed a message from this stream."""
        if stream.answer is None:
            self._extend_window(stream)
        return self._flush()

    def cancel(self, call: C) -> bytes:
        """Cancel a call whose response is no longer needed."""
        if call.answer is None:
            self._end(call, Status(statuses.CANCELLED, "the call was cancelled"), reset=True)
        return self._flush()

    def ping(self) -> bytes:
        """Return a PING frame."""
        self._outgoing.append(_PING)
        return self._flush()

    def receive(self, data: bytes) -> bytes:
        """Process received data.

        Raises:
            ProtocolError: If the server does not speak HTTP/2.
        """
        if self._rest:
            data = self._rest + data
        # A TLS alert, or Go's error message.
        if not self.established and (data.startswith(b"\x15\x03") or b"HTTPS server" in data):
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
        """Return all calls that are still awaiting a response."""
        return [*self.calls.values(), *self._queue]

    @property
    def idle(self) -> bool:
        """Return whether no call is awaiting a response."""
        return not (self.calls or self._queue)

    @property
    def closed(self) -> str:
        """Return the error message for a connection closed by the server."""
        return "the connection was closed" + ("" if self.established else f" immediately; {self._likely_mistake}")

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
        self._unsent[stream_id] = call
        self._send_unsent(call)

    def _send_unsent(self, call: C) -> None:
        """Send as much of a large request as flow control allows."""
        while call.unsent and (room := min(self._window, call.window, PAYLOAD_MAX)) > 0:
            part, call.unsent = call.unsent[:room], call.unsent[room:]
            self._window -= len(part)
            call.window -= len(part)
            ends = not call.unsent and not call.open_ended
            self._outgoing.append(frames.frame(DATA, END_STREAM if ends else 0, call.stream_id, part))
        if not call.unsent and not call.open_ended:
            call.sent = True
            self._unsent.pop(call.stream_id, None)
        if call.unsent and call.window > 0:
            self._blocked[call] = None
        else:
            self._blocked.pop(call, None)

    def _flush(self) -> bytes:
        """Return all data that can be sent now, including parts of blocked requests."""
        while self._blocked and self._window > 0:
            self._send_unsent(next(iter(self._blocked)))
        while self._queue and len(self.calls) < self._max_streams and not self.exhausted:
            call = next(iter(self._queue))
            self._begin(call, *self._queue.pop(call))
        outgoing = b"".join(self._outgoing)
        self._outgoing.clear()
        return outgoing

    def _end(self, call: C, answer: bytes | Status, *, reset: bool = False) -> None:
        """Finish a call. With `reset`, also send RST_STREAM."""
        if self._queue.pop(call, None) is None:
            del self.calls[call.stream_id]
            self._unsent.pop(call.stream_id, None)
            self._blocked.pop(call, None)
        if reset and call.stream_id:
            self._outgoing.append(frames.reset(call.stream_id, frames.CANCEL))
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
        """Replenish the stream's window, unless its reader is behind."""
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
        if not flags & frames.END_HEADERS:
            if len(block) > LIST_BYTES:
                raise ProtocolError("the response headers are too long")
            self._header_block = block
            return
        try:
            found = self._decoder.decode(block)
        except BadHeaders as error:
            raise ProtocolError(f"the response headers cannot be read: {error}") from error
        call = self.calls.get(stream_id)
        if call is None or (found is None and not self._headers_end_stream):
            return
        if found is None:
            found = _NO_STATUS
        # A server may reject a request before reading it, and a proxy sends its error page after the status.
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
                raise ProtocolError("the server pushed a response although push is disabled")
            elif kind == frames.GOAWAY:
                self.exhausted = True
                last = frames.NUMBER.unpack_from(payload)[0] & frames.ID_MASK
                for refused in [each for each in self.waiting if each.stream_id > last or not each.stream_id]:
                    self._end(refused, error_mapping.NOT_TAKEN)
        except struct.error as error:
            raise ProtocolError(f"a frame of type {kind} has an invalid size: {len(payload)} bytes") from error

    def _apply_settings(self, payload: bytes) -> None:
        for name, value in frames.SETTING.iter_unpack(payload):
            if name == frames.INITIAL_WINDOW_SIZE:
                for call in self._unsent.values():
                    self._grow_window(call.stream_id, value - self._window_of_stream)
                self._window_of_stream = value
            elif name == frames.MAX_CONCURRENT_STREAMS:
                self._max_streams = value

    def _grow_window(self, stream_id: int, more: int) -> None:
        if not stream_id:
            self._window += more
        elif (call := self._unsent.get(stream_id)) is not None:
            call.window += more
            if call.unsent:
                self._blocked[call] = None


def _reset_status(code: int) -> Status:
    if code == frames.REFUSED_STREAM:
        return error_mapping.NOT_TAKEN
    return Status(_CODE_OF_RESET.get(code, statuses.INTERNAL), f"Received RST_STREAM with error code {code}")


def _without_padding(payload: bytes) -> bytes:
    if not payload or payload[0] >= len(payload):
        raise ProtocolError("a frame has more padding than content")
    return payload[1 : len(payload) - payload[0]]


def _read_headers(headers: Sequence[Header]) -> Status | None:
    """Return the status in these headers, or None for initial response headers."""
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
