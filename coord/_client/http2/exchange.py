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
from typing import Final
from urllib.parse import unquote

from coord._wire import error_mapping, frames, statuses
from coord._wire.frames import DATA, END_STREAM, FRAME_BYTES, HEAD, HEADERS, PAYLOAD_MAX, PREFIX, PREFIX_BYTES
from coord._wire.hpack import LIST_BYTES, BadHeaders, Decoder, Header
from coord._wire.statuses import Status

STREAM_WINDOW: Final = 8 << 20
"""Bytes the server may send on one stream before the reader consumes them."""

_CONNECTION_CREDIT: Final = 1 << 30
"""Bytes received across all streams before the connection window is replenished."""

_SETTINGS: Final = b"".join(
    (
        frames.SETTING.pack(frames.ENABLE_PUSH, 0),
        frames.SETTING.pack(frames.INITIAL_WINDOW_SIZE, STREAM_WINDOW),
    )
)
_PREFACE: Final = b"".join(
    (
        frames.PREFACE,
        frames.frame(frames.SETTINGS, 0, 0, _SETTINGS),
        frames.frame(frames.WINDOW_UPDATE, 0, 0, frames.NUMBER.pack(frames.WINDOW_MAX - frames.DEFAULT_WINDOW)),
    )
)
_SETTINGS_ACK: Final = frames.frame(frames.SETTINGS, frames.ACK, 0)
_PING: Final = frames.frame(frames.PING, 0, 0, b"are you?")

_EMPTY_TABLE: Final = b"\x20"
"""Prefix of the first header block. Sets the HPACK table size to 0, as servers with a small table require."""

_PRIORITY_BYTES: Final = 5  # the stream dependency and the weight, in a HEADERS frame
_TLS_ALERT: Final = b"\x15\x03"  # how the record begins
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
        """Return the response message of a call that ended with `status`, or a status if it failed or has none."""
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

        whole = b"".join(self.parts)
        position = 0
        self._needed = PREFIX_BYTES
        while self._size - position >= PREFIX_BYTES:
            compressed, size = PREFIX.unpack_from(whole, position)
            if compressed:
                raise ProtocolError("the server sent a compressed message")
            begin = position + PREFIX_BYTES
            end = begin + size
            if end > self._size:
                self._needed = end - position
                break
            self.messages.append(whole[begin:end])
            position = end

        # Keep the incomplete message at the end, if any.
        self.parts = [whole[position:]]
        self._size -= position

    def result(self, status: Status) -> Status:
        """Return the status. Messages are read individually."""
        return status

    @property
    def reader_is_behind(self) -> bool:
        """Whether complete messages are waiting to be read."""
        return bool(self.messages)


class Exchange[C: UnaryCall]:
    """The client side of one connection. Every public method returns the bytes to send next, which may be empty.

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

        # Flow control.
        self._window = frames.DEFAULT_WINDOW  # bytes that may still be sent on the connection
        self._window_of_stream = frames.DEFAULT_WINDOW  # the send window with which a stream begins
        self._received = 0  # data bytes received since the last connection window update

        # Parsing.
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

        `message` is the first request; only an open-ended stream can begin without one. On an exhausted connection, the
        call ends immediately with `NOT_TAKEN`.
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
        """Send another message on an open-ended stream, unless it has ended. A queued stream keeps it for later."""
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
            ProtocolError: If the server does not speak HTTP/2, or violates it.
        """
        if self._rest:
            data = self._rest + data
        # A server that expects TLS responds with an alert, or with Go's error message.
        if not self.established and (data.startswith(_TLS_ALERT) or b"HTTPS server" in data):
            raise ProtocolError("the server expects TLS; use https:// instead of http://")

        position = 0
        size = len(data)
        while size - position >= FRAME_BYTES:
            length_high, length_low, kind, flags, stream_id = HEAD.unpack_from(data, position)
            begin = position + FRAME_BYTES
            end = begin + (length_high << 8 | length_low)
            # A server's first frame is always SETTINGS.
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
        if self.established:
            return "the connection was closed"
        return f"the connection was closed immediately; {self._likely_mistake}"

    _likely_mistake = "does the server expect https://?"

    # --- sending

    def _begin(self, call: C, headers: bytes, message: bytes | None) -> None:
        """Open a stream for a call, and send as much of its first message as flow control allows."""
        stream_id = self._next_id
        call.stream_id = stream_id
        self._next_id = stream_id + 2  # a client's streams have odd IDs
        if self._next_id > frames.ID_MASK:
            self.exhausted = True
        self.calls[stream_id] = call
        if stream_id == 1:  # the connection's first call
            headers = _EMPTY_TABLE + headers

        if message is not None:
            # Most requests need one frame for the headers and one for the message.
            size = len(message) + PREFIX_BYTES
            fits_windows = size <= self._window and size <= self._window_of_stream
            fits_frames = size <= PAYLOAD_MAX and len(headers) <= PAYLOAD_MAX
            if fits_windows and fits_frames and not call.open_ended:
                self._window -= size
                call.sent = True
                self._outgoing.append(frames.request(stream_id, headers, message))
                return
            # The first message goes before those that `send` added while the stream was queued.
            call.unsent = memoryview(b"".join((PREFIX.pack(0, len(message)), message, call.unsent)))

        call.window = self._window_of_stream
        self._outgoing.append(frames.headers(stream_id, headers))
        self._unsent[stream_id] = call
        self._send_unsent(call)

    def _send_unsent(self, call: C) -> None:
        """Send as much of a call's unsent data as flow control allows."""
        while call.unsent and (room := min(self._window, call.window, PAYLOAD_MAX)) > 0:
            part = call.unsent[:room]
            call.unsent = call.unsent[room:]
            self._window -= len(part)
            call.window -= len(part)
            ends = not call.unsent and not call.open_ended
            self._outgoing.append(frames.frame(DATA, END_STREAM if ends else 0, call.stream_id, part))

        if not call.unsent and not call.open_ended:
            call.sent = True
            self._unsent.pop(call.stream_id, None)

        # If the stream's own window is not used up, the rest waits for the connection's.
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
            headers, message = self._queue.pop(call)
            self._begin(call, headers, message)

        outgoing = b"".join(self._outgoing)
        self._outgoing.clear()
        return outgoing

    def _end(self, call: C, answer: bytes | Status, *, reset: bool = False) -> None:
        """Finish a call. With `reset`, also send RST_STREAM."""
        if self._queue.pop(call, None) is None:  # it was not queued, so it has a stream
            del self.calls[call.stream_id]
            self._unsent.pop(call.stream_id, None)
            self._blocked.pop(call, None)

        if reset and call.stream_id:
            self._outgoing.append(frames.reset(call.stream_id, frames.CANCEL))

        call.answer = answer
        call.answered()

    # --- receiving

    def _receive_data(self, stream_id: int, flags: int, data: bytes) -> None:
        """Pass the payload of a DATA frame to its call, and replenish the receive windows."""
        self._received += len(data)
        if self._received >= _CONNECTION_CREDIT:
            self._outgoing.append(frames.frame(frames.WINDOW_UPDATE, 0, 0, frames.NUMBER.pack(self._received)))
            self._received = 0

        call = self.calls.get(stream_id)
        if call is None:
            return  # it has already ended

        call.take(_without_padding(data) if flags & frames.PADDED else data)
        call.received += len(data)
        if flags & END_STREAM:
            self._end(call, _NO_STATUS, reset=not call.sent)  # a valid response ends with trailers, not with data
        elif call.received >= STREAM_WINDOW // 2:
            self._extend_window(call)

    def _extend_window(self, call: C) -> None:
        """Replenish the stream's window, unless its reader is behind."""
        if call.received >= STREAM_WINDOW // 2 and not call.reader_is_behind:
            more = frames.NUMBER.pack(call.received)
            self._outgoing.append(frames.frame(frames.WINDOW_UPDATE, 0, call.stream_id, more))
            call.received = 0

    def _receive_headers(self, stream_id: int, kind: int, flags: int, block: bytes) -> None:
        """Process a HEADERS or CONTINUATION frame, and end the call if a complete block has its status."""
        if kind == HEADERS:
            if flags & frames.PADDED:
                block = _without_padding(block)
            if flags & frames.PRIORITISED:
                block = block[_PRIORITY_BYTES:]
            self._headers_end_stream = bool(flags & END_STREAM)
        else:
            block = self._header_block + block

        if not flags & frames.END_HEADERS:
            if len(block) > LIST_BYTES:
                raise ProtocolError("the response headers are too long")
            self._header_block = block
            return

        # Decode it even if its call has ended, because each block may change the decoder's table.
        try:
            status = self._decoder.decode(block)
        except BadHeaders as error:
            raise ProtocolError(f"the response headers cannot be read: {error}") from error

        call = self.calls.get(stream_id)
        if call is None:
            return
        if status is None:
            if not self._headers_end_stream:
                return  # the initial headers of a response
            status = _NO_STATUS

        # A server may reject a request before reading it, and a proxy sends its error page after the status.
        self._end(call, call.result(status), reset=not (call.sent and self._headers_end_stream))

    def _receive_control(self, stream_id: int, kind: int, flags: int, payload: bytes) -> None:
        """Process a frame that has neither data nor headers. Unknown types are ignored."""
        try:
            if kind == frames.SETTINGS and not flags & frames.ACK:
                self.established = True
                self._outgoing.append(_SETTINGS_ACK)
                self._apply_settings(payload)
            elif kind == frames.PING and not flags & frames.ACK:
                self._outgoing.append(frames.frame(frames.PING, frames.ACK, 0, payload))
            elif kind == frames.WINDOW_UPDATE:
                (increment,) = frames.NUMBER.unpack(payload)
                self._grow_window(stream_id, increment & frames.ID_MASK)
            elif kind == frames.RST_STREAM and stream_id in self.calls:
                (code,) = frames.NUMBER.unpack(payload)
                self._end(self.calls[stream_id], _reset_status(code))
            elif kind == frames.PUSH_PROMISE:
                raise ProtocolError("the server pushed a response although push is disabled")
            elif kind == frames.GOAWAY:
                self._receive_goaway(payload)
        except struct.error as error:
            raise ProtocolError(f"a frame of type {kind} has an invalid size: {len(payload)} bytes") from error

    def _receive_goaway(self, payload: bytes) -> None:
        """Start no more calls, and end those that the server will not process, so that they can be sent again."""
        self.exhausted = True
        last_stream_id = frames.NUMBER.unpack_from(payload)[0] & frames.ID_MASK
        # A call without a stream ID is still queued.
        refused = [call for call in self.waiting if call.stream_id > last_stream_id or not call.stream_id]
        for call in refused:
            self._end(call, error_mapping.NOT_TAKEN)

    def _apply_settings(self, payload: bytes) -> None:
        for name, value in frames.SETTING.iter_unpack(payload):
            if name == frames.INITIAL_WINDOW_SIZE:
                # The change also applies to the streams that are already open.
                for call in self._unsent.values():
                    self._grow_window(call.stream_id, value - self._window_of_stream)
                self._window_of_stream = value
            elif name == frames.MAX_CONCURRENT_STREAMS:
                self._max_streams = value

    def _grow_window(self, stream_id: int, more: int) -> None:
        """Enlarge the send window of a stream, or that of the connection if `stream_id` is 0."""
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
    """Return the content of a padded frame, whose first byte is the length of the padding."""
    if not payload or payload[0] >= len(payload):
        raise ProtocolError("a frame has more padding than content")
    return payload[1 : len(payload) - payload[0]]


def _read_headers(headers: Sequence[Header]) -> Status | None:
    """Return the status in these headers, or None for initial response headers."""
    fields = dict(headers)
    code = fields.get(b"grpc-status")
    if code is not None:
        text = unquote(fields.get(b"grpc-message", b"").decode("latin-1"))
        if code.isdigit() and len(code) <= 2:  # gRPC's codes have at most two digits
            return Status(int(code), text)
        return Status(statuses.UNKNOWN, text)

    # An HTTP error without a gRPC status, such as a proxy's.
    http_status = fields.get(b":status", b"200")
    if http_status == b"200" or http_status.startswith(b"1"):  # 1xx precedes the real response
        return None
    text = f"Received http2 header with status: {http_status.decode('latin-1')}"
    return Status(_CODE_OF_HTTP_STATUS.get(http_status, statuses.UNKNOWN), text)
