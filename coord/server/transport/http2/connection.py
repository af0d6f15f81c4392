"""The server's side of HTTP/2, as far as gRPC needs it.

`Connection` is an asyncio protocol. It passes what the client sends to a `FrameReader`, which parses the frames and
opens a `Stream` for each request. A `FrameWriter` sends the responses within the flow-control windows of the client. A
`KeepaliveMonitor` ends connections whose clients are gone or ping too often.

No client can block the event loop or fill the memory: each connection is served in slices of a few milliseconds, and
requests of a client that does not read its responses are deferred.

h2spec 2.2.1 passes 132 of its 145 tests and skips 4, which need a response with a body; etcd passes 114. These fail:

- four expect a successful response, or a stream that stays open. Their requests are not gRPC, so they are refused;
- two demand that the length of the body equals `content-length`. gRPC messages have a length of their own;
- one expects no answer to an invalid preface. The same port serves HTTP/1.1, which answers with an error;
- two are about priorities, which RFC 9113 has removed.

Source: RFC 9113; grpc-go internal/transport/http2_server.go for keepalive and for how a connection ends.
"""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import takewhile
from time import perf_counter
from typing import Any, ClassVar, Protocol

from coord._wire import frames
from coord._wire.frames import (
    ACK,
    DATA,
    DEFAULT_WINDOW,
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES,
    ID_MASK,
    PADDED,
    PREFIX,
    PREFIX_BYTES,
    WINDOW_MAX,
)
from coord._wire.hpack import LIST_BYTES, BadHeaders, Decoder, Header

STREAM_WINDOW = 1 << 20
"""Receive window of one stream."""

CONNECTION_WINDOW = 1 << 30
"""Receive window of a connection. It is so large that only the windows of the streams ever limit a client: otherwise
one stream whose requests are not read would block the others."""

_SLICE_S = 0.003
"""How long one connection may be served before others get their turn. Without a limit, six megabytes of small requests
blocked all other clients for 5 s."""

_CANCELLATIONS_PER_SLICE = 100
"""How many calls of a closed connection are cancelled at a time. 50,000 at once blocked the loop for 1.7 s."""

_WRITE_BUFFER_BYTES = 1 << 16
"""Frames are collected up to this size and written together."""

_UNREAD_BYTES = 1 << 20
"""If the client has more output than this to read, nothing more is read from it. The limit is not lower because a
client that reads slowly still has to renew its leases."""

_KEEPALIVE_PING = b"are you?"
_DRAIN_PING = b"farewell"
"""Sent after GOAWAY. Its acknowledgement shows that all requests sent before the client saw the GOAWAY have arrived."""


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


class HttpServer(Protocol):
    """What a connection needs of the server that accepted it.

    Attributes:
        keepalive: limits and keepalive settings of its connections.
    """

    keepalive: KeepalivePolicy

    def parse_headers(self, headers: Sequence[Header]) -> Any:
        """Parse the headers of a request. The result may be reused for requests with equal headers."""
        ...

    def open_stream(self, connection: Connection, stream_id: int, headers: Any) -> None:
        """Add a stream for a request to `connection.streams`, or refuse the request."""
        ...

    def connection_opened(self, connection: Connection) -> None:
        """A client connected."""
        ...

    def connection_closed(self, connection: Connection) -> None:
        """The connection is closed."""
        ...

    def switch_protocol(self, connection: Connection, received: bytes) -> None:
        """Continue a connection whose client does not speak HTTP/2, or close it."""
        ...


class Connection(asyncio.Protocol):
    """The server's side of one connection.

    Attributes:
        transport: the asyncio transport, which also knows the client's address and certificate.
        writer: sends the frames of all streams.
    """

    def __init__(self, server: HttpServer, loop: asyncio.AbstractEventLoop) -> None:
        self.transport: Any = None
        self.writer = FrameWriter(self._write, self._response_sent, self._schedule)
        self._server = server
        self._loop = loop
        self._monitor = KeepaliveMonitor(loop, server.keepalive, self._ping, self._abort)
        self._reader = FrameReader(
            server.keepalive, server.parse_headers, partial(server.open_stream, self), self.writer, self._monitor
        )
        self._input = b""  # received and not parsed
        self._output: list[bytes] = []  # to be written together
        self._output_bytes = 0
        self._processing = False
        self._scheduled = False
        self._reading = True
        self._preface_received = False
        self._draining = False
        self._closed = False

    @property
    def streams(self) -> dict[int, Stream]:
        """The open streams by id."""
        return self._reader.streams

    # Called by the event loop

    def connection_made(self, transport: Any) -> None:
        """See `asyncio.Protocol`."""
        self.transport = transport
        self._monitor.await_preface()
        self._server.connection_opened(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """See `asyncio.Protocol`."""
        self._closed = True
        self._monitor.stop()
        self.writer.close()
        self._cancel_streams()
        self._server.connection_closed(self)

    def pause_writing(self) -> None:
        """See `asyncio.Protocol`."""
        self.writer.paused = True

    def resume_writing(self) -> None:
        """See `asyncio.Protocol`."""
        self.writer.paused = False
        self._monitor.last_activity = self._loop.time()
        self._schedule()

    def data_received(self, data: bytes) -> None:
        """See `asyncio.Protocol`."""
        if self._closed:
            return
        self._monitor.last_activity = self._loop.time()
        self._input = self._input + data if self._input else data
        if not self._scheduled:
            self._process()

    # Input

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._process)

    def _process(self) -> None:
        """Serve the client for one time slice. The rest is scheduled, so that other connections get their turn."""
        self._scheduled = False
        if self._closed:
            return
        if self.writer.paused and self.transport.get_write_buffer_size() > _UNREAD_BYTES:
            self._set_reading(False)
            return
        self._processing, unfinished = True, False
        try:
            self.writer.send_queued()
            if self._preface_received or self._read_preface():
                parsed, unfinished = self._reader.process(self._input, perf_counter() + _SLICE_S)
                self._input = self._input[parsed:]
                if self._draining:
                    self._close_if_drained()
        except ProtocolError as error:
            self._close(error.code, str(error))
        except BadHeaders as error:
            self._close(frames.COMPRESSION_ERROR, str(error))
        except OverflowError:
            self._close(frames.FLOW_CONTROL_ERROR, "a flow-control window is too large")
        finally:
            self._processing = False
            self._flush()
        if unfinished:
            self._schedule()
        self._set_reading(self._closed or not unfinished)

    def _read_preface(self) -> bool:
        """Read the connection preface of the client and send the server's; False if it is not complete yet."""
        preface = frames.PREFACE
        if not self._input.startswith(preface):
            if not preface.startswith(self._input):
                self._closed = True
                self._monitor.stop()
                self._server.switch_protocol(self, self._input)
            return False
        self._input = self._input[len(preface) :]
        self._preface_received = True
        settings = (
            (frames.MAX_CONCURRENT_STREAMS, self._server.keepalive.max_concurrent_streams),
            (frames.INITIAL_WINDOW_SIZE, STREAM_WINDOW),
            (frames.MAX_HEADER_LIST_SIZE, LIST_BYTES),
        )
        self._write(frames.frame(frames.SETTINGS, 0, 0, b"".join(frames.SETTING.pack(*each) for each in settings)))
        self.writer.send_window_update(0, CONNECTION_WINDOW - frames.DEFAULT_WINDOW)
        self._monitor.schedule_ping()
        return True

    def _set_reading(self, wanted: bool) -> None:
        if wanted != self._reading and not self.transport.is_closing():
            self._reading = wanted
            if wanted:
                self.transport.resume_reading()
            else:
                self.transport.pause_reading()

    # Output

    def _write(self, data: bytes) -> None:
        """Write bytes, together with others if more are likely to follow: a write costs more than a response."""
        self._output.append(data)
        self._output_bytes += len(data)
        if self._output_bytes > _WRITE_BUFFER_BYTES:
            self._flush()
        elif not self._processing:
            if len(self._reader.streams) < 2:
                self._flush()
            elif len(self._output) == 1:
                self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        if self._output:
            output, self._output, self._output_bytes = self._output, [], 0
            if not self.transport.is_closing():
                self.transport.write(b"".join(output))

    def _ping(self) -> None:
        self._write(frames.frame(frames.PING, 0, 0, _KEEPALIVE_PING))

    def _response_sent(self, stream: Stream) -> None:
        self._reader.streams.pop(stream.stream_id, None)
        if not stream.complete:
            # Tells the client not to send the rest of its request.
            self.writer.reset_stream(stream.stream_id, frames.NO_ERROR)
        if self._draining:
            self._close_if_drained()

    # Closing

    def drain(self) -> None:
        """Send GOAWAY, answer the requests that were sent before the client received it, and close."""
        if self._closed:
            return  # it waits for the client to read the last bytes
        self._draining = True
        if not self._preface_received:
            self.transport.close()
            return
        goaway = frames.TWO_NUMBERS.pack(frames.ID_MASK, frames.NO_ERROR)
        self._write(frames.frame(frames.GOAWAY, 0, 0, goaway) + frames.frame(frames.PING, 0, 0, _DRAIN_PING))

    def _close_if_drained(self) -> None:
        if self._reader.goaway_acknowledged and not self._reader.streams and not self._closed:
            self._close(frames.NO_ERROR, "")

    def _close(self, code: int, text: str) -> None:
        """Send GOAWAY with the reason and the end of the output, and close when the client has closed or is too slow.

        Closing a socket that has unread input discards what the client has not read yet, such as the end of a response.
        """
        last = frames.TWO_NUMBERS.pack(self._reader.last_stream_id, code)
        self._write(frames.frame(frames.GOAWAY, 0, 0, last + text.encode()))
        self._flush()
        self._closed = True
        self._cancel_streams()
        self.writer.close()
        if self.transport.can_write_eof():  # not with TLS
            self.transport.write_eof()
        self._set_reading(True)  # otherwise the loop would not notice that the client closes
        self._monitor.abort_when_flushed(self.transport.get_write_buffer_size)

    def _cancel_streams(self) -> None:
        if self._reader.cancel_streams(_CANCELLATIONS_PER_SLICE):
            self._loop.call_soon(self._cancel_streams)

    def _abort(self) -> None:
        self.transport.abort()


class Stream:
    """One request and its response. Subclasses handle the request.

    Attributes:
        deferrable: a complete request may be held back while the client does not read its other responses.
        stream_id: its id.
        window_offset: difference between its send window and the initial window of all streams.
        complete: the client has sent the whole request.
        unsent: parts of a message that wait for the send window; None or empty if everything was sent.
        last_frame: the frame that follows these parts and ends the stream, if the response is complete.
        on_sent: called once when all parts were sent.
    """

    __slots__ = ("complete", "last_frame", "on_sent", "stream_id", "unsent", "window_offset")
    deferrable: ClassVar[bool] = False

    def __init__(self, stream_id: int) -> None:
        self.stream_id = stream_id
        self.window_offset = 0
        self.complete = False
        self.unsent: deque[memoryview] | None = None
        self.last_frame: bytes | None = None
        self.on_sent: Callable[[], None] | None = None

    def data_received(self, data: bytes) -> None:
        """Handle bytes of the request; they are the last if `complete` is set. Does nothing by default."""

    def cancelled(self) -> None:
        """The client cancelled the call or disconnected."""


class ProtocolError(Exception):
    """The client violated the protocol; the connection ends with the HTTP/2 error `code`."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code


_DEFERRED_BYTES = 16 << 20
"""Deferred requests of one connection may have this many bytes; further requests are refused."""

_DEFERRED_OVERHEAD_BYTES = 1 << 10
"""Counted for each deferred request in addition to its payload."""


class FrameReader:
    """Parses the frames of one client.

    Attributes:
        streams: the open streams by id.
        last_stream_id: the highest id that the client used.
        goaway_acknowledged: the client has received GOAWAY, and all requests that it sent before have arrived.
    """

    def __init__(
        self,
        keepalive: KeepalivePolicy,
        parse_headers: Callable[[Sequence[Header]], Any],
        open_stream: Callable[[int, Any], None],
        writer: FrameWriter,
        monitor: KeepaliveMonitor,
    ) -> None:
        """`open_stream` is called with the id and the parsed headers of a request, and adds it to `streams`."""
        self.streams: dict[int, Stream] = {}
        self.last_stream_id = 0
        self.goaway_acknowledged = False
        self._keepalive = keepalive
        self._open_stream = open_stream
        self._writer = writer
        self._monitor = monitor
        self._decoder = Decoder(lambda headers: parse_headers(headers) if _is_well_formed(headers) else None)
        self._header_block: bytearray | None = None  # waits for CONTINUATION frames
        self._header_block_start = (0, 0)  # its stream id and flags
        self._consumed = 0  # bytes for which the connection window was not updated yet
        self._deferred: deque[tuple[Stream, bytes]] = deque()  # requests that wait until the client reads responses
        self._deferred_bytes = 0

    def process(self, data: bytes, deadline: float) -> tuple[int, bool]:
        """Handle the complete frames in `data` until `deadline`, an instant of `perf_counter`.

        Returns:
            The number of bytes that were handled, and whether work is left because the time was over.

        Raises:
            ProtocolError: The client violated the protocol.
            BadHeaders: The headers cannot be decoded.
            OverflowError: A flow-control window became too large.
        """
        position, unfinished = self._read_frames(data, deadline)
        if self._deferred and not unfinished:
            unfinished = self._process_deferred(deadline)
        return position, unfinished

    def cancel_streams(self, limit: int) -> bool:
        """Cancel up to `limit` streams of a closed connection; returns whether any are left."""
        self._deferred.clear()
        self._open_stream = _ignore
        for _ in range(min(limit, len(self.streams))):
            _, stream = self.streams.popitem()
            self._writer.discard(stream)
            stream.cancelled()
        return bool(self.streams)

    def _read_frames(self, data: bytes, deadline: float) -> tuple[int, bool]:
        position, size = 0, len(data)
        unpack, streams, writer = frames.HEAD.unpack_from, self.streams, self._writer
        while size - position >= FRAME_BYTES:
            high, low, kind, flags, stream_id = unpack(data, position)
            begin = position + FRAME_BYTES
            end = begin + (high << 8 | low)
            if end - begin > frames.PAYLOAD_MAX:
                raise ProtocolError(frames.FRAME_SIZE_ERROR, "the frame is larger than SETTINGS_MAX_FRAME_SIZE")
            if end > size:
                break
            if position and perf_counter() > deadline:
                return position, True
            position = end
            payload = data[begin:end]
            if self._header_block is not None and kind != frames.CONTINUATION:
                raise ProtocolError(frames.PROTOCOL_ERROR, "expected a CONTINUATION frame")
            if kind != frames.DATA:
                self._control_frame(kind, flags, stream_id & ID_MASK, payload)
                continue
            stream = streams.get(stream_id)
            self._consumed += end - begin
            if self._consumed > CONNECTION_WINDOW // 2:
                consumed, self._consumed = self._consumed, 0
                writer.send_window_update(0, consumed)
            if stream is None or stream.complete:
                self._late_data(flags, stream_id, payload)
                continue
            if flags & PADDED:
                payload = _unpadded(payload)
                writer.send_window_update(stream_id, end - begin - len(payload))
            if flags & END_STREAM:
                self._complete(stream, payload)
            else:
                stream.data_received(payload)
        return position, False

    def _complete(self, stream: Stream, payload: bytes) -> None:
        """Pass on the end of a request. It is deferred or refused if the client does not read its responses."""
        stream.complete = True
        if not stream.deferrable or not self._writer.congested:
            stream.data_received(payload)
        elif self._deferred_bytes < _DEFERRED_BYTES:
            self._deferred.append((stream, payload))
            self._deferred_bytes += len(payload) + _DEFERRED_OVERHEAD_BYTES
        else:
            self._reset_stream(stream.stream_id, frames.REFUSED_STREAM)

    def _process_deferred(self, deadline: float) -> bool:
        """Handle deferred requests if the client has read enough; returns whether the time was over before the end."""
        while self._deferred and not self._writer.congested:
            if perf_counter() > deadline:
                return True
            stream, payload = self._deferred.popleft()
            self._deferred_bytes -= len(payload) + _DEFERRED_OVERHEAD_BYTES
            if stream.stream_id in self.streams:
                stream.data_received(payload)
        return False

    def _late_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Discard data for a stream whose request has ended, or which was answered before its end."""
        self._check_opened(stream_id)
        if flags & PADDED:
            _unpadded(payload)
        self._reset_stream(stream_id, frames.STREAM_CLOSED)

    def _check_opened(self, stream_id: int) -> None:
        """Accept a frame for a stream that has ended, since the client may not know that yet.

        Raises:
            ProtocolError: The stream was never opened.
        """
        if stream_id & ID_MASK > self.last_stream_id or not stream_id:
            raise ProtocolError(frames.PROTOCOL_ERROR, f"stream {stream_id} was not opened")

    def _reset_stream(self, stream_id: int, code: int) -> None:
        """End a stream with an error; the other streams of the connection go on."""
        self._writer.reset_stream(stream_id, code)
        self._cancel_stream(stream_id)

    def _cancel_stream(self, stream_id: int) -> None:
        stream = self.streams.pop(stream_id, None)
        if stream is not None:
            self._writer.discard(stream)
            stream.cancelled()

    # Frames other than DATA

    def _control_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        known = _CONTROL_FRAMES.get(kind)
        if known is None:
            return
        handle, on_stream, size = known
        if on_stream is not None and on_stream != bool(stream_id):
            raise ProtocolError(frames.PROTOCOL_ERROR, f"frame of type {kind} on stream {stream_id}")
        if size and len(payload) != size:
            raise ProtocolError(frames.FRAME_SIZE_ERROR, f"payload of {len(payload)} bytes, expected {size}")
        handle(self, flags, stream_id, payload)

    def _headers(self, flags: int, stream_id: int, payload: bytes) -> None:
        if flags & PADDED:
            payload = _unpadded(payload)
        if flags & frames.PRIORITISED:
            payload = payload[5:]
        if flags & END_HEADERS:
            self._request(stream_id, payload, flags)
        else:
            self._header_block, self._header_block_start = bytearray(payload), (stream_id, flags)

    def _continuation(self, flags: int, stream_id: int, payload: bytes) -> None:
        if self._header_block is None or stream_id != self._header_block_start[0]:
            raise ProtocolError(frames.PROTOCOL_ERROR, "unexpected CONTINUATION frame")
        self._header_block += payload
        if len(self._header_block) > LIST_BYTES:
            raise ProtocolError(frames.ENHANCE_YOUR_CALM, "the headers are too large")
        if flags & END_HEADERS:
            block, self._header_block = bytes(self._header_block), None
            self._request(stream_id, block, self._header_block_start[1])

    def _request(self, stream_id: int, block: bytes, flags: int) -> None:
        headers = self._decoder.decode(block)
        stream = self.streams.get(stream_id)
        if stream is None:
            self._open(stream_id, headers)
            stream = self.streams.get(stream_id)
        elif stream.complete or not flags & END_STREAM:
            # On an open stream only trailers are allowed, and they end it. As in grpc-go, they may not come late.
            raise ProtocolError(frames.STREAM_CLOSED, f"unexpected headers on stream {stream_id}")
        if flags & END_STREAM and stream is not None:
            self._complete(stream, b"")

    def _open(self, stream_id: int, headers: Any) -> None:
        if not stream_id & 1:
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
        # The acknowledgement goes first: a larger window may release data at once, and the client accepts that data
        # only after the acknowledgement.
        self._writer.write(frames.frame(frames.SETTINGS, ACK, 0))
        settings = dict(frames.SETTING.iter_unpack(payload))
        window = settings.get(frames.INITIAL_WINDOW_SIZE, self._writer.initial_window)
        payload_max = settings.get(frames.MAX_FRAME_SIZE, self._writer.payload_max)
        if window > frames.WINDOW_MAX:
            raise ProtocolError(frames.FLOW_CONTROL_ERROR, f"SETTINGS_INITIAL_WINDOW_SIZE {window} is too large")
        if not frames.PAYLOAD_MAX <= payload_max < 1 << 24:
            raise ProtocolError(frames.PROTOCOL_ERROR, f"SETTINGS_MAX_FRAME_SIZE {payload_max} is invalid")
        if settings.get(frames.ENABLE_PUSH, 0) > 1:
            raise ProtocolError(frames.PROTOCOL_ERROR, "SETTINGS_ENABLE_PUSH is neither 0 nor 1")
        self._writer.payload_max = min(payload_max, _PAYLOAD_MAX)
        if window != self._writer.initial_window:
            self._writer.set_initial_window(window)

    def _window_update(self, flags: int, stream_id: int, payload: bytes) -> None:
        increment = frames.NUMBER.unpack(payload)[0] & ID_MASK
        if not stream_id:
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
            self._check_opened(stream_id)

    def _ping(self, flags: int, stream_id: int, payload: bytes) -> None:
        if flags & ACK:
            self.goaway_acknowledged = self.goaway_acknowledged or payload == _DRAIN_PING
            return
        sent_data, self._writer.sent_data = self._writer.sent_data, False
        if self._monitor.pings_too_often(has_streams=bool(self.streams), sent_data=sent_data):
            raise ProtocolError(frames.ENHANCE_YOUR_CALM, "too_many_pings")
        self._writer.write(frames.frame(frames.PING, ACK, 0, payload))


_PSEUDO_HEADERS = ([b":authority", b":method", b":path", b":scheme"], [b":method", b":path", b":scheme"])
_CONNECTION_HEADERS = frozenset((b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"))


def _is_well_formed(headers: Sequence[Header]) -> bool:
    """Whether a request may have these headers. Source: RFC 9113 sections 8.2 and 8.3."""
    values = dict(headers)
    valid = values.get(b":path") != b"" and values.get(b"te", b"trailers") == b"trailers"
    return valid and _are_allowed(tuple([name for name, _ in headers]))


@lru_cache(maxsize=100)  # clients repeat the names of their headers, even if a value is new in each request
def _are_allowed(names: tuple[bytes, ...]) -> bool:
    pseudo = sorted(takewhile(lambda name: name.startswith(b":"), names))
    return pseudo in _PSEUDO_HEADERS and not any(
        name.startswith(b":") or name != name.lower() or name in _CONNECTION_HEADERS for name in names[len(pseudo) :]
    )


def _unpadded(payload: bytes) -> bytes:
    if not payload or payload[0] >= len(payload):
        raise ProtocolError(frames.PROTOCOL_ERROR, "the padding is larger than the payload")
    return payload[1 : len(payload) - payload[0]]


def _refuse_push(reader: FrameReader, flags: int, stream_id: int, payload: bytes) -> None:
    raise ProtocolError(frames.PROTOCOL_ERROR, "clients cannot push")


def _ignore(*_: object) -> None:
    """Do nothing. Replaces the callbacks of a closed connection, so that no reference cycle remains."""


# By frame type: the handler, whether the frame belongs to a stream (None for either), and its size if that is fixed.
_CONTROL_FRAMES: dict[int, tuple[Callable[[FrameReader, int, int, bytes], None], bool | None, int]] = {
    frames.HEADERS: (FrameReader._headers, True, 0),
    frames.PRIORITY: (_ignore, True, 5),
    frames.RST_STREAM: (FrameReader._reset, True, 4),
    frames.SETTINGS: (FrameReader._settings, False, 0),
    frames.PUSH_PROMISE: (_refuse_push, None, 0),
    frames.PING: (FrameReader._ping, False, 8),
    frames.GOAWAY: (_ignore, False, 0),
    frames.WINDOW_UPDATE: (FrameReader._window_update, None, 4),
    frames.CONTINUATION: (FrameReader._continuation, True, 0),
}

_PAYLOAD_MAX = 1 << 18
"""Larger frames are not sent even if the client allows them."""

_BACKLOG_BYTES = 16 << 20
_BACKLOG_RESPONSES = 10_000

_SEND_BYTES = 1 << 20
_SEND_FRAMES = 500
"""How much queued data is sent before other connections get their turn, if the client reads as fast as we write."""


class FrameWriter:
    """Sends the frames of one connection.

    A message that fits into the flow-control windows is written at once, which is the usual case. Other messages are
    queued, and the streams with queued data take turns, one frame each.

    Attributes:
        window: send window of the connection.
        initial_window: initial send window of every stream.
        payload_max: maximum payload of a frame.
        paused: the transport's write buffer is full.
        sent_data: headers or data were sent since this was last set to False.
        backlog: bytes of complete responses that wait until the client reads them.
    """

    __slots__ = (
        *("_backlog_responses", "_blocked", "_ready", "_response_sent", "_schedule", "_write"),
        *("backlog", "initial_window", "paused", "payload_max", "sent_data", "window"),
    )

    def __init__(
        self, write: Callable[[bytes], None], response_sent: Callable[[Stream], None], schedule: Callable[[], None]
    ) -> None:
        """Start with the default windows.

        Args:
            write: Writes bytes to the transport.
            response_sent: Called with each stream whose last frame was written.
            schedule: Called when `send_queued` should be called again soon.
        """
        self._write = write
        self._response_sent = response_sent
        self._schedule = schedule
        self._ready: OrderedDict[Stream, None] = OrderedDict()  # streams with queued data
        self._blocked: dict[Stream, None] = {}  # the same, but their own window is used up
        self.window = DEFAULT_WINDOW
        self.initial_window = DEFAULT_WINDOW
        self.payload_max = frames.PAYLOAD_MAX
        self.paused = False
        self.sent_data = False
        self.backlog = 0
        self._backlog_responses = 0

    @property
    def congested(self) -> bool:
        """The client reads so few of its responses that further requests must wait.

        Without this, 250 KB of requests produced 4 GB of waiting responses. A single response may have any size.
        Messages of open streams are not counted, because their senders wait for the window themselves.
        """
        return self._backlog_responses > 1 and (
            self.backlog >= _BACKLOG_BYTES or self._backlog_responses > _BACKLOG_RESPONSES
        )

    def respond(self, stream: Stream, message: bytes) -> None:
        """Send a complete response with status OK, and end the stream."""
        size = len(message) + PREFIX_BYTES
        fits = size <= self.window and size <= stream.window_offset + self.initial_window and size <= self.payload_max
        if fits and not self.paused:
            self.sent_data = True
            self.window -= size
            self._write(frames.answer(stream.stream_id, message))
            self._response_sent(stream)
            return
        self.respond_parts(stream, [message])

    def respond_parts(self, stream: Stream, parts: Sequence[bytes]) -> None:
        """Like `respond`, for a message that consists of several byte strings."""
        self.sent_data = True
        self._write(frames.start(stream.stream_id))
        self._queue(stream, parts)
        self.end(stream, frames.end(stream.stream_id, 0, "", started=True))

    def send(self, stream: Stream, message: bytes, headers: bytes = b"") -> bool:
        """Send one message of a stream, after a frame with `headers` if there is one.

        Returns:
            False if part of the message is queued. `Stream.on_sent` is then called when all of it was sent.
        """
        self.sent_data = True
        size = len(message) + PREFIX_BYTES
        window = min(self.window, stream.window_offset + self.initial_window, self.payload_max)
        if self.paused or size > window:
            if headers:
                self._write(headers)
            self._queue(stream, [message])
            return not stream.unsent
        self.window -= size
        stream.window_offset -= size
        start = frames.HEAD.pack(size >> 8, size & 0xFF, DATA, 0, stream.stream_id)
        self._write(b"".join((headers, start, PREFIX.pack(0, size - PREFIX_BYTES), message)))
        return True

    def send_all(self, stream: Stream, messages: Sequence[bytes], headers: bytes = b"") -> bool:
        """Like `send`, for several small messages in one write."""
        if len(messages) == 1:
            return self.send(stream, messages[0], headers)
        self.sent_data = True
        if headers:
            self._write(headers)
        stream.unsent = deque([memoryview(b"".join([PREFIX.pack(0, len(each)) + each for each in messages]))])
        self._ready[stream] = None
        self.send_queued()
        return not stream.unsent

    def end(self, stream: Stream, last_frame: bytes) -> None:
        """End a stream with this frame, after its queued data."""
        if stream.unsent:
            stream.last_frame = last_frame
            self._backlog_responses += 1
            self.backlog += sum(map(len, stream.unsent))
        else:
            self._write(last_frame)
            self._response_sent(stream)

    def write(self, frame: bytes) -> None:
        """Write a frame that is not subject to flow control."""
        self._write(frame)

    def reset_stream(self, stream_id: int, code: int) -> None:
        """Send RST_STREAM."""
        self._write(frames.frame(frames.RST_STREAM, 0, stream_id, frames.NUMBER.pack(code)))

    def send_window_update(self, stream_id: int, increment: int) -> None:
        """Let the client send more on a stream, or on the connection if `stream_id` is 0."""
        self._write(frames.frame(frames.WINDOW_UPDATE, 0, stream_id, frames.NUMBER.pack(increment)))

    def discard(self, stream: Stream) -> None:
        """Drop the queued data of a cancelled stream."""
        if not stream.unsent:
            return
        if stream.last_frame is not None:
            self._backlog_responses -= 1
            self.backlog -= sum(map(len, stream.unsent))
        stream.unsent = None
        self._blocked.pop(stream, None)
        self._ready.pop(stream, None)

    def close(self) -> None:
        """The connection is closed: ignore everything that is sent from now on."""
        self._write = self._response_sent = self._schedule = _ignore
        self._ready.clear()
        self._blocked.clear()

    # Flow control

    def grow_window(self, increment: int) -> None:
        """Enlarge the send window of the connection.

        Raises:
            OverflowError: The window became larger than HTTP/2 allows.
        """
        self.window += increment
        if self.window > WINDOW_MAX:
            raise OverflowError
        if self._ready:
            self.send_queued()

    def grow_stream_window(self, stream: Stream, increment: int) -> None:
        """Enlarge the send window of one stream.

        Raises:
            OverflowError: The window became larger than HTTP/2 allows.
        """
        stream.window_offset += increment
        if stream.window_offset + self.initial_window > WINDOW_MAX:
            raise OverflowError
        if stream in self._blocked:
            del self._blocked[stream]
            self._ready[stream] = None
            self.send_queued()

    def set_initial_window(self, window: int) -> None:
        """Change the initial send window, which also changes the windows of all open streams."""
        self.initial_window = window
        self._ready.update(self._blocked)
        self._blocked.clear()
        self.send_queued()

    def send_queued(self) -> None:
        """Send queued data as far as the windows allow, up to a limit for each call."""
        ready, window_at_limit, frames_left = self._ready, self.window - _SEND_BYTES, _SEND_FRAMES
        while ready and self.window > 0 and not self.paused:
            if self.window < window_at_limit or not frames_left:
                self._schedule()
                return
            frames_left -= 1
            stream, _ = ready.popitem(last=False)
            window = min(stream.window_offset + self.initial_window, self.window, self.payload_max)
            if window > 0 and stream.unsent:
                self._send_part(stream, stream.unsent, window)
            else:
                self._blocked[stream] = None

    def _send_part(self, stream: Stream, unsent: deque[memoryview], window: int) -> None:
        self.sent_data = True
        part = unsent.popleft()
        if len(part) > window:
            unsent.appendleft(part[window:])
            part = part[:window]
        self.window -= len(part)
        stream.window_offset -= len(part)
        if stream.last_frame is not None:
            self.backlog -= len(part)
        self._write(frames.frame(DATA, 0, stream.stream_id, part))
        if unsent:
            self._ready[stream] = None
            return
        on_sent, stream.on_sent = stream.on_sent, None
        if stream.last_frame is not None:
            self._backlog_responses -= 1
            self._write(stream.last_frame)
            self._response_sent(stream)
        if on_sent is not None:
            on_sent()

    def _queue(self, stream: Stream, parts: Sequence[bytes]) -> None:
        prefix, first = PREFIX.pack(0, sum(map(len, parts))), parts[0]
        start = (prefix + first,) if len(first) < frames.PAYLOAD_MAX else (prefix, first)
        stream.unsent = deque(memoryview(part) for part in (*start, *parts[1:]) if part)
        self._ready[stream] = None
        self.send_queued()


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
        self._ping = self._abort = _ignore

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
