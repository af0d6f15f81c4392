"""Server-side HTTP/2, limited to what gRPC needs.

`Connection` is an asyncio protocol. It passes incoming data to a `FrameReader`, which parses the frames and opens a
`Stream` for each request. A `FrameWriter` sends the responses within the client's flow-control windows. A
`KeepaliveMonitor` closes connections whose clients are unresponsive or ping too often.

No client can block the event loop or exhaust memory: each connection is served in slices of a few milliseconds, and
requests from a client that does not read its responses are deferred.

`tests/e2e/h2spec.py` lists the cases of h2spec that this server fails, and why.

Source: RFC 9113; grpc-go internal/transport/http2_server.go for keepalive and for connection shutdown.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from time import perf_counter
from typing import Any, Protocol

from coord._wire import frames
from coord._wire.hpack import LIST_BYTES, BadHeaders, Header
from coord.server.transport.http2.keepalive import KeepaliveMonitor, KeepalivePolicy
from coord.server.transport.http2.reader import FrameReader
from coord.server.transport.http2.stream import CONNECTION_WINDOW, DRAIN_PING, STREAM_WINDOW, ProtocolError, Stream
from coord.server.transport.http2.writer import FrameWriter

_SLICE_S = 0.003
"""How long one connection may be served before others get their turn. Without a limit, six megabytes of small requests
block all other clients for 5 s."""

_CANCELLATIONS_PER_SLICE = 100
"""Number of calls cancelled at a time when a connection closes. Cancelling 50,000 blocks the loop for 1.7 s."""

_WRITE_BUFFER_BYTES = 1 << 16
"""Frames are buffered up to this size and written together."""

_UNREAD_BYTES = 1 << 20
"""Reading from a client is paused while it has more than this much unread output. The limit is high because a slow
reader still has to renew its leases."""


class HttpServer(Protocol):
    """The interface that a connection requires from the server that accepted it.

    Attributes:
        keepalive: Connection limits and keepalive settings.
    """

    keepalive: KeepalivePolicy

    def parse_headers(self, headers: Sequence[Header]) -> Any:
        """Parse the headers of a request. The result may be reused for requests with identical headers."""
        ...

    def open_stream(self, connection: Connection, stream_id: int, headers: Any) -> None:
        """Add a stream for a request to `connection.streams`, or reject the request."""
        ...

    def connection_opened(self, connection: Connection) -> None:
        """Register a new connection."""
        ...

    def connection_closed(self, connection: Connection) -> None:
        """Unregister a closed connection."""
        ...

    def switch_protocol(self, connection: Connection, received: bytes) -> None:
        """Take over a connection whose client does not speak HTTP/2, or close it."""
        ...


class Connection(asyncio.Protocol):
    """The server side of one connection.

    Attributes:
        transport: The asyncio transport, which also provides the client's address and certificate.
        writer: Sends the frames of all streams.
        streams: The open streams by ID.
    """

    def __init__(self, server: HttpServer, loop: asyncio.AbstractEventLoop) -> None:
        self.transport: Any = None
        self.writer = FrameWriter(self._write, self._response_sent, self._schedule)
        self._server = server
        self._loop = loop
        self._monitor = KeepaliveMonitor(loop, server.keepalive, self._write, self._abort)
        self._reader = FrameReader(
            server.keepalive, server.parse_headers, partial(server.open_stream, self), self.writer, self._monitor
        )
        self.streams = self._reader.streams

        self._input = b""  # received but not yet parsed
        self._output: list[bytes] = []  # to be written together
        self._output_bytes = 0

        self._processing = False  # `_process` is running
        self._scheduled = False  # a call of `_process` is scheduled
        self._reading = True
        self._preface_received = False
        self._draining = False
        self._closed = False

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
        self._input += data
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

        # Stop serving a client that does not read its responses. `resume_writing` schedules the next slice.
        if self.writer.paused and self.transport.get_write_buffer_size() > _UNREAD_BYTES:
            self._set_reading(wanted=False)
            return

        self._processing = True
        unfinished = False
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
        # Accept more input only once this is handled, so that it cannot pile up. A closed connection keeps reading, to
        # notice when the client closes its side.
        self._set_reading(self._closed or not unfinished)

    def _read_preface(self) -> bool:
        """Read the client's connection preface and send the server's.

        Return False if it is still incomplete, or if the client does not speak HTTP/2. The server then takes the
        connection over.
        """
        preface = frames.PREFACE
        if not self._input.startswith(preface):
            if not preface.startswith(self._input):  # it is not HTTP/2, whatever follows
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
        payload = b"".join(frames.SETTING.pack(*setting) for setting in settings)
        # Both frames are for stream 0, the connection. Its window is not a setting, and can only grow by an update.
        self._write(frames.frame(frames.SETTINGS, 0, 0, payload))
        self.writer.send_window_update(0, CONNECTION_WINDOW - frames.DEFAULT_WINDOW)
        self._monitor.schedule_ping()
        return True

    def _set_reading(self, wanted: bool) -> None:
        if wanted == self._reading or self.transport.is_closing():
            return

        self._reading = wanted
        if wanted:
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()

    # Output

    def _write(self, data: bytes) -> None:
        """Write bytes, coalescing them if more are likely to follow: a write costs more than building a response."""
        self._output.append(data)
        self._output_bytes += len(data)

        if self._output_bytes > _WRITE_BUFFER_BYTES:
            self._flush()
        elif not self._processing:  # otherwise `_process` flushes when it ends
            if len(self.streams) < 2:  # no other response can follow
                self._flush()
            elif len(self._output) == 1:  # otherwise a flush is already scheduled
                self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        """Write the buffered frames, together with a delayed ping acknowledgement if one is due."""
        if not self._output:
            return

        output = self._output
        self._output = []
        self._output_bytes = 0

        if self._monitor.acknowledge_at <= self._loop.time():
            output.append(self._monitor.take_acknowledgement())
        if not self.transport.is_closing():
            self.transport.write(b"".join(output))

    def _response_sent(self, stream: Stream) -> None:
        self.streams.pop(stream.stream_id, None)
        if not stream.complete:
            # Tells the client not to send the rest of its request.
            self.writer.reset_stream(stream.stream_id, frames.NO_ERROR)
        if self._draining:
            self._close_if_drained()

    # Closing

    def drain(self) -> None:
        """Send GOAWAY, finish the requests that the client sent before receiving it, and close."""
        if self._closed:
            return  # already waiting for the client to read the last bytes

        self._draining = True
        if not self._preface_received:
            self.transport.close()
            return

        # This GOAWAY has the highest possible stream ID, so requests that are already in flight are still accepted.
        goaway = frames.TWO_NUMBERS.pack(frames.ID_MASK, frames.NO_ERROR)
        self._write(frames.frame(frames.GOAWAY, 0, 0, goaway) + frames.frame(frames.PING, 0, 0, DRAIN_PING))

    def _close_if_drained(self) -> None:
        if self._reader.goaway_acknowledged and not self.streams and not self._closed:
            self._close(frames.NO_ERROR, "")

    def _close(self, code: int, text: str) -> None:
        """Send GOAWAY with the reason, half-close, and close once the client does or a timeout expires.

        Closing a socket that has unread input discards what the client has not read yet, such as the end of a response.
        """
        goaway = frames.TWO_NUMBERS.pack(self._reader.last_stream_id, code)
        self._write(frames.frame(frames.GOAWAY, 0, 0, goaway + text.encode()))
        self._flush()

        self._closed = True
        self._cancel_streams()
        self.writer.close()

        if self.transport.can_write_eof():  # TLS cannot half-close
            self.transport.write_eof()
        self._set_reading(wanted=True)  # otherwise the loop would not notice the client closing
        self._monitor.abort_when_flushed(self.transport.get_write_buffer_size)

    def _cancel_streams(self) -> None:
        """Cancel the open streams, a limited number per iteration of the loop."""
        if self._reader.cancel_streams(_CANCELLATIONS_PER_SLICE):
            self._loop.call_soon(self._cancel_streams)

    def _abort(self) -> None:
        self.transport.abort()
