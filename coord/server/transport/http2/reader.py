"""Parses and validates the frames that a client sends."""

from collections import deque
from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import takewhile
from time import perf_counter
from typing import Any

from coord._wire import frames
from coord._wire.frames import ACK, DATA, END_HEADERS, END_STREAM, FRAME_BYTES, HEADERS, ID_MASK, PADDED, PAYLOAD_MAX
from coord._wire.hpack import LIST_BYTES, Decoder, Header
from coord.server.transport.http2.keepalive import KeepaliveMonitor, KeepalivePolicy
from coord.server.transport.http2.stream import CONNECTION_WINDOW, DRAIN_PING, ProtocolError, Stream, ignore
from coord.server.transport.http2.writer import FrameWriter

_DEFERRED_BYTES = 16 << 20
"""Maximum bytes of deferred requests per connection. Further requests are rejected."""

_DEFERRED_OVERHEAD_BYTES = 1 << 10
"""Overhead counted for each deferred request, in addition to its payload."""

_PRIORITY_BYTES = 5
"""Size of the priority fields in a HEADERS frame, which this server ignores."""

_FRAME_SIZE_LIMIT = 1 << 24
"""The length of a frame has 24 bits."""


class FrameReader:
    """Parses the frames of one client.

    Attributes:
        streams: The open streams by ID.
        last_stream_id: The highest stream ID that the client has used.
        goaway_acknowledged: The client has received GOAWAY, and all requests that it sent earlier have arrived.
    """

    def __init__(
        self,
        keepalive: KeepalivePolicy,
        parse_headers: Callable[[Sequence[Header]], Any],
        open_stream: Callable[[int, Any], None],
        writer: FrameWriter,
        monitor: KeepaliveMonitor,
    ) -> None:
        """`open_stream` is called with a request's stream ID and parsed headers, and adds the stream to `streams`."""
        self.streams: dict[int, Stream] = {}
        self.last_stream_id = 0
        self.goaway_acknowledged = False
        self._keepalive = keepalive
        self._open_stream = open_stream
        self._writer = writer
        self._monitor = monitor
        self._decoder = Decoder(lambda headers: parse_headers(headers) if _is_well_formed(headers) else None)
        self._header_block: bytearray | None = None  # waits for CONTINUATION frames
        self._header_block_stream_id = 0
        self._header_block_flags = 0  # of its HEADERS frame
        self._consumed = 0  # bytes not yet credited to the connection window
        self._deferred: deque[tuple[Stream, bytes]] = deque()  # requests that wait until the client reads responses
        self._deferred_bytes = 0

    def process(self, data: bytes, deadline: float) -> tuple[int, bool]:
        """Handle the complete frames in `data` until `deadline`, a `perf_counter` timestamp.

        Returns:
            The number of bytes consumed, and whether work remains because the deadline passed.

        Raises:
            ProtocolError: The client violated the protocol.
            BadHeaders: The headers cannot be decoded.
            OverflowError: A flow-control window became too large.
        """
        position, unfinished = self._read_frames(data, deadline)

        if self._consumed > CONNECTION_WINDOW // 2:
            consumed = self._consumed
            self._consumed = 0
            self._writer.send_window_update(0, consumed)  # stream 0 is the connection

        if self._deferred and not unfinished:
            unfinished = self._process_deferred(deadline)
        return position, unfinished

    def cancel_streams(self, limit: int) -> bool:
        """Cancel up to `limit` streams of a closed connection, and return whether any are left."""
        self._deferred.clear()
        self._open_stream = ignore

        for _ in range(min(limit, len(self.streams))):
            _, stream = self.streams.popitem()
            self._writer.discard(stream)
            stream.cancelled()
        return bool(self.streams)

    def _read_frames(self, data: bytes, deadline: float) -> tuple[int, bool]:
        """Handle the frames in `data`, and return the same as `process`.

        The two frames of a usual call are handled inline, because this loop runs for every request.
        """
        position = 0
        size = len(data)
        unpack = frames.HEAD.unpack_from
        streams = self.streams
        writer = self._writer

        while (begin := position + FRAME_BYTES) <= size:
            length_high, length_low, kind, flags, stream_id = unpack(data, position)
            length = length_high * 256 + length_low
            if length > PAYLOAD_MAX:
                raise ProtocolError(frames.FRAME_SIZE_ERROR, "the frame is larger than SETTINGS_MAX_FRAME_SIZE")
            end = begin + length
            if end > size:
                break
            if position and perf_counter() > deadline:  # the first frame is always handled, to make progress
                return position, True
            position = end
            payload = data[begin:end]

            if self._header_block is not None and kind != frames.CONTINUATION:
                raise ProtocolError(frames.PROTOCOL_ERROR, "expected a CONTINUATION frame")

            if kind == DATA:
                self._consumed += length
                stream = streams.get(stream_id)
                if stream is None or stream.complete:
                    self._late_data(flags, stream_id, payload)
                    continue

                if flags & PADDED:
                    payload = _unpadded(payload)
                    writer.send_window_update(stream_id, length - len(payload))  # the stream never sees the padding

                if not flags & END_STREAM:
                    stream.data_received(payload)
                elif length or not data.startswith(reset := frames.reset(stream_id, frames.CANCEL), end):
                    self._complete(stream, payload)
                else:
                    # An empty last frame, followed immediately by a reset.
                    # etcd's Go client ends each single renewal like this, and would not read the trailers.
                    position += len(reset)
                    self._cancel_stream(stream_id)
            elif kind == HEADERS and flags == END_HEADERS and self.last_stream_id < stream_id <= ID_MASK:
                self._open(stream_id, self._decoder.decode(payload))  # the usual start of a call
            else:
                self._control_frame(kind, flags, stream_id & ID_MASK, payload)
        return position, False

    def _complete(self, stream: Stream, payload: bytes) -> None:
        """Dispatch the end of a request. It is deferred or rejected if the client is not reading its responses."""
        stream.complete = True
        if not (self._writer.congested and stream.deferrable):
            stream.data_received(payload)
        elif self._deferred_bytes < _DEFERRED_BYTES:
            self._deferred.append((stream, payload))
            self._deferred_bytes += len(payload) + _DEFERRED_OVERHEAD_BYTES
        else:
            self._reset_stream(stream.stream_id, frames.REFUSED_STREAM)

    def _process_deferred(self, deadline: float) -> bool:
        """Handle deferred requests if the client has read enough. Return whether the deadline passed first."""
        while self._deferred and not self._writer.congested:
            if perf_counter() > deadline:
                return True
            stream, payload = self._deferred.popleft()
            self._deferred_bytes -= len(payload) + _DEFERRED_OVERHEAD_BYTES
            if stream.stream_id in self.streams:
                stream.data_received(payload)
        return False

    def _late_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Discard data for a stream whose request has ended, or which got an early response, and reset the stream."""
        self._check_opened(stream_id)
        if flags & PADDED:
            _unpadded(payload)  # only to reject invalid padding
        self._reset_stream(stream_id, frames.STREAM_CLOSED)

    def _check_opened(self, stream_id: int) -> None:
        """Accept a frame for a stream that has ended, since the client may not know that yet.

        Raises:
            ProtocolError: The stream was never opened.
        """
        if stream_id & ID_MASK > self.last_stream_id or not stream_id:
            raise ProtocolError(frames.PROTOCOL_ERROR, f"stream {stream_id} was not opened")

    def _reset_stream(self, stream_id: int, code: int) -> None:
        """Reset a stream with an error, leaving the connection's other streams unaffected."""
        self._writer.reset_stream(stream_id, code)
        self._cancel_stream(stream_id)

    def _cancel_stream(self, stream_id: int) -> None:
        stream = self.streams.pop(stream_id, None)
        if stream is not None:
            self._writer.discard(stream)
            stream.cancelled()

    # Frames other than DATA

    def _control_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        """Validate a frame against `_CONTROL_FRAMES`, and pass it to its handler."""
        rules = _CONTROL_FRAMES.get(kind)
        if rules is None:
            return  # RFC 9113 requires ignoring unknown types
        handle, on_stream, size = rules

        if on_stream is not None and on_stream != bool(stream_id):
            raise ProtocolError(frames.PROTOCOL_ERROR, f"frame of type {kind} on stream {stream_id}")
        if size and len(payload) != size:
            raise ProtocolError(frames.FRAME_SIZE_ERROR, f"payload of {len(payload)} bytes, expected {size}")

        handle(self, flags, stream_id, payload)

    def _headers(self, flags: int, stream_id: int, payload: bytes) -> None:
        if flags & PADDED:
            payload = _unpadded(payload)
        if flags & frames.PRIORITISED:
            payload = payload[_PRIORITY_BYTES:]

        if flags & END_HEADERS:
            self._request(stream_id, payload, flags)
        else:
            self._header_block = bytearray(payload)
            self._header_block_stream_id = stream_id
            self._header_block_flags = flags

    def _continuation(self, flags: int, stream_id: int, payload: bytes) -> None:
        if self._header_block is None or stream_id != self._header_block_stream_id:
            raise ProtocolError(frames.PROTOCOL_ERROR, "unexpected CONTINUATION frame")

        self._header_block += payload
        if len(self._header_block) > LIST_BYTES:
            raise ProtocolError(frames.ENHANCE_YOUR_CALM, "the headers are too large")

        if flags & END_HEADERS:
            block = bytes(self._header_block)
            self._header_block = None
            self._request(stream_id, block, self._header_block_flags)

    def _request(self, stream_id: int, block: bytes, flags: int) -> None:
        """Handle a complete header block, which starts a request or ends it with trailers."""
        headers = self._decoder.decode(block)

        stream = self.streams.get(stream_id)
        if stream is None:
            self._open(stream_id, headers)
            stream = self.streams.get(stream_id)  # None if the request was rejected
        elif stream.complete or not flags & END_STREAM:
            # On an open stream only trailers are allowed, and they end it. As in grpc-go, late trailers are an error.
            raise ProtocolError(frames.STREAM_CLOSED, f"unexpected headers on stream {stream_id}")

        if flags & END_STREAM and stream is not None:
            self._complete(stream, b"")

    def _open(self, stream_id: int, headers: Any) -> None:
        """Open a stream for a new request, or reset it. `headers` is None if they are malformed."""
        if not stream_id & 1:  # clients use odd IDs
            raise ProtocolError(frames.PROTOCOL_ERROR, f"stream {stream_id} cannot be opened by a client")
        if stream_id <= self.last_stream_id:
            raise ProtocolError(frames.STREAM_CLOSED, f"stream {stream_id} is closed")

        self.last_stream_id = stream_id
        if len(self.streams) >= self._keepalive.max_concurrent_streams:
            self._writer.reset_stream(stream_id, frames.REFUSED_STREAM)
        elif headers is None:
            self._writer.reset_stream(stream_id, frames.PROTOCOL_ERROR)
        else:
            self._open_stream(stream_id, headers)

    def _reset(self, flags: int, stream_id: int, payload: bytes) -> None:
        self._check_opened(stream_id)
        self._cancel_stream(stream_id)

    def _settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        if len(payload) % frames.SETTING.size or (flags & ACK and payload):
            raise ProtocolError(frames.FRAME_SIZE_ERROR, f"SETTINGS frame with {len(payload)} bytes")
        if flags & ACK:
            return

        # The acknowledgement goes first: a larger window may release data immediately, and the client accepts that data
        # only after the acknowledgement.
        self._writer.write(frames.frame(frames.SETTINGS, ACK, 0))

        settings = dict(frames.SETTING.iter_unpack(payload))
        window = settings.get(frames.INITIAL_WINDOW_SIZE, self._writer.initial_window)
        payload_max = settings.get(frames.MAX_FRAME_SIZE, self._writer.payload_max)
        if window > frames.WINDOW_MAX:
            raise ProtocolError(frames.FLOW_CONTROL_ERROR, f"SETTINGS_INITIAL_WINDOW_SIZE {window} is too large")
        if not PAYLOAD_MAX <= payload_max < _FRAME_SIZE_LIMIT:
            raise ProtocolError(frames.PROTOCOL_ERROR, f"SETTINGS_MAX_FRAME_SIZE {payload_max} is invalid")
        if settings.get(frames.ENABLE_PUSH, 0) > 1:
            raise ProtocolError(frames.PROTOCOL_ERROR, "SETTINGS_ENABLE_PUSH is neither 0 nor 1")

        self._writer.payload_max = min(payload_max, _PAYLOAD_MAX)
        if window != self._writer.initial_window:
            self._writer.set_initial_window(window)

    def _window_update(self, flags: int, stream_id: int, payload: bytes) -> None:
        increment = frames.NUMBER.unpack(payload)[0] & ID_MASK
        if not stream_id:  # the window of the connection
            if not increment:
                raise ProtocolError(frames.PROTOCOL_ERROR, "WINDOW_UPDATE with an increment of 0")
            self._writer.grow_window(increment)
            return

        stream = self.streams.get(stream_id)
        if not increment:
            self._check_opened(stream_id)
            self._reset_stream(stream_id, frames.PROTOCOL_ERROR)
        elif stream is not None:
            self._writer.grow_stream_window(stream, increment)
        elif stream_id > self.last_stream_id:
            self._check_opened(stream_id)  # raises; an update for a stream that has ended is ignored

    def _ping(self, flags: int, stream_id: int, payload: bytes) -> None:
        if flags & ACK:
            if payload == DRAIN_PING:
                self.goaway_acknowledged = True
            return

        sent_data = self._writer.sent_data
        self._writer.sent_data = False
        if self._monitor.pings_too_often(has_streams=bool(self.streams), sent_data=sent_data):
            raise ProtocolError(frames.ENHANCE_YOUR_CALM, "too_many_pings")
        self._monitor.acknowledge_ping(payload, after_data=sent_data)


_PSEUDO_HEADERS = ([b":authority", b":method", b":path", b":scheme"], [b":method", b":path", b":scheme"])
_CONNECTION_HEADERS = frozenset((b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"))


def _is_well_formed(headers: Sequence[Header]) -> bool:
    """Return whether these request headers are valid. Source: RFC 9113 sections 8.2 and 8.3."""
    values = dict(headers)
    if values.get(b":path") == b"" or values.get(b"te", b"trailers") != b"trailers":
        return False
    return _are_allowed(tuple([name for name, _ in headers]))


@lru_cache(maxsize=100)  # clients reuse header names even when the value changes with each request
def _are_allowed(names: tuple[bytes, ...]) -> bool:
    """Return whether the required pseudo-headers come first, and only permitted ordinary headers follow."""
    pseudo = sorted(takewhile(lambda name: name.startswith(b":"), names))
    if pseudo not in _PSEUDO_HEADERS:
        return False

    for name in names[len(pseudo) :]:
        if name.startswith(b":") or name != name.lower() or name in _CONNECTION_HEADERS:
            return False
    return True


def _unpadded(payload: bytes) -> bytes:
    """Remove the padding of a frame, whose length is in the first byte."""
    if not payload or payload[0] >= len(payload):
        raise ProtocolError(frames.PROTOCOL_ERROR, "the padding is larger than the payload")
    return payload[1 : len(payload) - payload[0]]


def _refuse_push(reader: FrameReader, flags: int, stream_id: int, payload: bytes) -> None:
    raise ProtocolError(frames.PROTOCOL_ERROR, "clients cannot push")


# By frame type: the handler, whether the frame belongs to a stream (None for either), and its size if that is fixed.
_CONTROL_FRAMES: dict[int, tuple[Callable[[FrameReader, int, int, bytes], None], bool | None, int]] = {
    frames.HEADERS: (FrameReader._headers, True, 0),
    frames.PRIORITY: (ignore, True, _PRIORITY_BYTES),
    frames.RST_STREAM: (FrameReader._reset, True, 4),
    frames.SETTINGS: (FrameReader._settings, False, 0),
    frames.PUSH_PROMISE: (_refuse_push, None, 0),
    frames.PING: (FrameReader._ping, False, 8),
    frames.GOAWAY: (ignore, False, 0),
    frames.WINDOW_UPDATE: (FrameReader._window_update, None, 4),
    frames.CONTINUATION: (FrameReader._continuation, True, 0),
}

_PAYLOAD_MAX = 1 << 18
"""Larger frames are not sent even if the client allows them."""
