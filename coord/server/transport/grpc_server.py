"""gRPC over HTTP/2: serves a handler table on any number of addresses.

`GrpcServer` accepts connections and creates a `UnaryCall` or a `StreamCall` for each request. A unary call needs no
task and no future: its handler runs in the callback that received the last byte of the request, and the response is
sent from the callback that produced it.

Handlers may return work that is not finished yet: a job of the scheduler, work that starts
after other work (`after`), or a coroutine (`pending_for`).

Source: PROTOCOL-HTTP2.md of gRPC; grpc-go internal/transport/http2_server.go for requests that are refused.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import socket
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from time import perf_counter
from typing import Any, TypeVar

from coord._system import local_sockets
from coord._wire import frames, statuses
from coord._wire.frames import PREFACE, PREFIX, PREFIX_BYTES
from coord._wire.hpack import Header
from coord._wire.methods import Kind
from coord._wire.statuses import Refused, Status
from coord.server.http2 import STREAM_WINDOW, Connection, KeepalivePolicy, Stream
from coord.server.logs import logger
from coord.server.member.pending import Chained, Pending
from coord.server.settings.config import Url
from coord.server.transport import listeners
from coord.server.transport.handler_table import ClientDisconnected, Context, Row, Table, decode
from coord.server.transport.http1 import Handler, HttpConnection
from coord.server.transport.listeners import Certificates

_log = logger(__name__)

T = TypeVar("T")

_HANDLER_FAILED = Status(statuses.INTERNAL, "internal error; see the log of the server")

_ACCEPT_RETRY_S = 1.0
"""Pause after a connection could not be accepted, mostly because too many files are open."""

_FIRST_BYTES_TIMEOUT_S = 60.0
"""How long a client may take to begin the TLS handshake."""


class GrpcServer:
    """A gRPC server for one handler table. Must be created, started and stopped on the loop that it runs on.

    Attributes:
        keepalive: limits and keepalive settings of its connections.
        http: answers HTTP/1.1 requests on the addresses for gRPC; without it such connections are closed.
        holding: gRPC connections get no response until `release`, so that their clients choose another member.
    """

    def __init__(
        self,
        table: Table,
        *,
        receive_bytes_max: int,
        keepalive: KeepalivePolicy,
        on_error: Callable[[BaseException], None] = lambda error: None,
        callers: str = "client",
        verify_addresses: bool = False,
    ) -> None:
        """Prepare the server.

        Args:
            table: The handlers to serve.
            receive_bytes_max: Maximum size of a request.
            keepalive: Limits and keepalive settings of the connections.
            on_error: Called with every exception of a handler that is not `Refused`.
            callers: Who connects, for log messages: "client" or "peer".
            verify_addresses: Reject callers whose certificate is not valid for their address.
        """
        self.keepalive = keepalive
        self.http: Handler | None = None
        self.holding = False
        self._table = table
        self._on_error = on_error
        self._verify_addresses = verify_addresses
        self._rejection = f"rejected connection on {callers} endpoint"  # etcd's text
        self._handlers: set[asyncio.Task[None]] = set()
        self._methods = {
            row.method.path: (
                UnaryCall if row.method.kind is Kind.UNARY else StreamCall,
                _ServedMethod(table, row, table.unary(row), receive_bytes_max, self.handler_failed, self._handlers),
            )
            for row in table
        }
        self._listening: list[_Listener] = []
        self._accepting: set[asyncio.Task[None]] = set()
        self._connecting: set[asyncio.Task[None]] = set()
        self._handshake_lock = asyncio.Lock()
        self._stopping = False
        self._certificates: Certificates | None = None
        self._connections: set[Connection | HttpConnection] = set()
        self._no_connections = asyncio.Event()
        self._no_connections.set()

    @property
    def connection_count(self) -> int:
        """The number of open connections, including those that were just accepted."""
        return len(self._connections) + len(self._connecting)

    def listen(self, url: Url, certificates: Certificates | None = None, http_only: Handler | None = None) -> Url:
        """Bind an address; returns it with the port that was chosen for port 0. An https address needs `certificates`.

        With `http_only`, the address accepts no gRPC, and this handler answers its requests.

        Raises:
            ListenError: The address is in use, or does not belong to this machine.
            CertificateError: A certificate or key file cannot be used.
        """
        if url.secure:
            assert certificates is not None  # never fall back to plain text
            certificates.server_context()
            self._certificates = certificates
        bound, sockets = listeners.listen(url)
        self._listening.append(_Listener(bound, sockets, certificates if url.secure else None, http_only))
        return bound

    async def start(self) -> None:
        """Accept connections."""
        for listener in self._listening:
            for listening in listener.sockets:
                _run(self._accept(listener, listening), self._accepting)

    def release(self) -> None:
        """Serve the gRPC connections that were held."""
        self.holding = False
        for connection in tuple(self._connections):
            if isinstance(connection, GrpcConnection):
                connection.data_received(b"")

    async def stop(self, grace: float) -> None:
        """Stop accepting connections, let calls finish for at most `grace` seconds, and abort the rest."""
        self._stopping = True
        for task in self._accepting:
            task.cancel()
        await asyncio.gather(*self._accepting, return_exceptions=True)
        for listener in self._listening:
            listeners.close(listener.url, listener.sockets)
        self._listening.clear()
        for connection in tuple(self._connections):
            connection.drain()
        try:
            async with asyncio.timeout(grace):
                # Wait for these tasks rather than cancel them: a cancelled one may still open its connection, and
                # nobody would notice when that ends.
                await asyncio.gather(*self._connecting, return_exceptions=True)
                await self._no_connections.wait()
        except TimeoutError:
            for connection in tuple(self._connections):
                connection.transport.abort()
            await self._no_connections.wait()
        await asyncio.gather(*self._handlers, return_exceptions=True)

    # New connections

    async def _accept(self, listener: _Listener, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                client, _ = await loop.sock_accept(listening)
            except OSError as error:
                _log.warning("cannot accept a connection", address=str(listener.url), error=str(error))
                await asyncio.sleep(_ACCEPT_RETRY_S)
                continue
            if listener.certificates is None and not local_sockets.needs_admission(listening):
                _run(self._connect(listener, client), self._connecting)
            else:
                waiting = _run(self._await_handshake(listener, listening, client), self._accepting)
                waiting.add_done_callback(partial(_close_if_cancelled, client))

    async def _await_handshake(self, listener: _Listener, listening: socket.socket, client: socket.socket) -> None:
        """Start TLS handshakes one at a time, and let the loop do other work in between.

        A handshake takes a millisecond or more: a thousand clients that reconnected together blocked the loop for
        seconds.
        """
        try:
            async with asyncio.timeout(_FIRST_BYTES_TIMEOUT_S):
                await local_sockets.admit(listening, client)
                await listeners.readable(client)
        except OSError:
            client.close()
            return
        async with self._handshake_lock:
            await asyncio.sleep(0)
        _run(self._connect(listener, client), self._connecting)

    async def _connect(self, listener: _Listener, client: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        http, certificates = listener.http_only, listener.certificates
        context = None if certificates is None else certificates.server_context()
        try:
            if not listener.url.is_unix:
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                client.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)  # HTTP/1.1 has no pings of its own
            await loop.connect_accepted_socket(
                lambda: GrpcConnection(self, loop) if http is None else HttpConnection(self, http), client, ssl=context
            )
        except OSError as error:
            # Mostly a certificate that one of the sides does not trust.
            client.close()
            _log.warning(self._rejection, address=str(listener.url), error=str(error) or "closed by the caller")

    async def _verify_address(self, connection: Connection | HttpConnection) -> None:
        reason = await listeners.address_mismatch(connection.transport)
        if connection not in self._connections:
            return  # it was closed during the lookup
        if reason:
            self._reject(connection, reason)
        else:
            connection.transport.resume_reading()

    def _reject(self, connection: Connection | HttpConnection, reason: str) -> None:
        _log.warning(self._rejection, peer=listeners.client_address(connection.transport), error=reason)
        connection.transport.abort()

    # Called by the connections; see `coord.server.http2.HttpServer`

    def parse_headers(self, headers: Sequence[Header]) -> RequestHeaders:
        """Parse the headers of a request."""
        return RequestHeaders(headers)

    def connection_opened(self, connection: Connection | HttpConnection) -> None:
        """A client connected."""
        self._connections.add(connection)
        self._no_connections.clear()
        reason = self._certificates.rejection(connection.transport) if self._certificates is not None else ""
        if reason:
            self._reject(connection, reason)
        elif self._verify_addresses:
            connection.transport.pause_reading()  # the check may need DNS, and no request may overtake it
            _run(self._verify_address(connection), self._connecting)
        if self._stopping:
            connection.drain()

    def connection_closed(self, connection: Connection | HttpConnection) -> None:
        """The connection is closed."""
        self._connections.discard(connection)
        if not self._connections:
            self._no_connections.set()

    def switch_protocol(self, connection: Connection, received: bytes) -> None:
        """Continue with HTTP/1.1."""
        if self.http is None:
            connection.transport.close()  # the client could not read an error
            return
        http = HttpConnection(self, self.http)
        connection.transport.set_protocol(http)
        http.connection_made(connection.transport)
        http.data_received(received)
        self.connection_closed(connection)

    def open_stream(self, connection: Connection, stream_id: int, headers: RequestHeaders) -> None:
        """Start a call, or refuse it if the headers are invalid or the method is unknown."""
        found = self._methods.get(headers.path)
        if found is None or headers.error is not None:
            status = headers.error or self._table.unimplemented(headers.path)
            end_call(connection, Stream(stream_id), status, http_status=headers.http_status)
            return
        assert isinstance(connection, GrpcConnection)
        call, method = found
        connection.streams[stream_id] = call(method, connection, stream_id, headers)

    def handler_failed(self, row: Row, error: BaseException) -> Status:
        """Report an exception of a handler; returns the status for the client."""
        if not self._table.serving:
            # For example a long read whose store was closed meanwhile.
            return statuses.STOPPED
        _log.error("a handler failed", method=row.method.path, exc_info=error)
        self._on_error(error)
        return _HANDLER_FAILED


@dataclass(frozen=True, slots=True)
class _Listener:
    """One address. `http_only` is None for gRPC."""

    url: Url
    sockets: list[socket.socket]
    certificates: Certificates | None
    http_only: Handler | None


def _close_if_cancelled(client: socket.socket, task: asyncio.Task[None]) -> None:
    """Close the socket of a task that may have been cancelled before its first step."""
    if task.cancelled():
        client.close()


def _run(work: Coroutine[Any, Any, None], tasks: set[asyncio.Task[None]]) -> asyncio.Task[None]:
    """Run `work` as a task, which is in `tasks` until it ends."""
    task = asyncio.get_running_loop().create_task(work)
    tasks.add(task)
    task.add_done_callback(tasks.discard)
    return task


_BUFFERED_BYTES = 256 << 20
"""Limit for the requests of one connection that are incomplete, or that their handlers have not read yet."""

_UNSENT_BYTES = 256 << 20
"""Limit for one connection's unread responses, and separately for the messages of its streams."""

_SMALL_BUFFER_BYTES = 4 << 10
"""Neither limit applies to less than this, so that a client's large messages do not end its lease renewals."""

_HELD_BYTES = 1 << 20
"""Limit for the input of a held connection. Flow control allows a client far less before the server's settings."""

_TOO_SLOW = Status(statuses.UNAVAILABLE, "coord: the client reads its responses too slowly")


class GrpcConnection(Connection):
    """A connection whose calls share limits. Limits for each call alone would multiply with the number of calls.

    Attributes:
        shared: the objects of `per_connection`, by the function that created them.
        unsent_bytes: size of the messages for which `StreamCall.send` waits.
    """

    def __init__(self, server: GrpcServer, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(server, loop)
        self.shared: dict[Callable[[], Any], Any] = {}
        self.unsent_bytes = 0
        self._unchecked_bytes = 0
        self._grpc_server = server

    def _read_preface(self) -> bool:
        if not (self._grpc_server.holding and self._input.startswith(PREFACE)):
            return super()._read_preface()
        if len(self._input) > _HELD_BYTES:
            self.transport.abort()
        return False

    def count_buffered(self, size: int) -> None:
        """A call has buffered more bytes. The total is only checked now and then, because that visits every call."""
        self._unchecked_bytes += size
        if self._unchecked_bytes > _BUFFERED_BYTES // 16:
            self._unchecked_bytes = 0
            self._loop.call_soon(self._refuse_excess)

    def _refuse_excess(self) -> None:
        """Refuse the newest calls, so that the oldest can finish."""
        total = 0
        for call in tuple(self.streams.values()):
            if isinstance(call, UnaryCall | StreamCall) and call.buffered > _SMALL_BUFFER_BYTES:
                if total > _BUFFERED_BYTES:
                    call.refuse(statuses.TOO_MANY_REQUESTS)
                total += call.buffered


def per_connection(call: object, create: Callable[[], T]) -> T:
    """Return `create()`, and the same object for all calls of one connection. Without HTTP/2 each call has its own."""
    shared = call._connection.shared if isinstance(call, _Call) else {}
    if create not in shared:
        shared[create] = create()
    found: T = shared[create]
    return found


def is_congested(call: object) -> bool:
    """Return whether the client must read earlier responses before it gets more."""
    return isinstance(call, _Call) and call._connection.writer.congested


_TIMEOUT_UNITS = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_TIMEOUT_DIGITS_MAX = 8
_TRANSPORT_HEADERS = frozenset((b"te", b"grpc-timeout", b"grpc-encoding", b"grpc-accept-encoding"))


class RequestHeaders:
    """Parsed headers of a request. Clients repeat their headers, so one object serves many calls.

    Attributes:
        path: service and method.
        metadata: pairs of lower-case key and value; values of keys that end with -bin are bytes.
        timeout: seconds that the client waits, None without a limit.
        error: status for a request that cannot be handled, otherwise None.
        http_status: 200 for gRPC. Other clients, such as health checks of load balancers, must not see a success.
    """

    __slots__ = ("error", "http_status", "metadata", "path", "timeout")

    def __init__(self, headers: Sequence[Header]) -> None:
        self.path = ""
        self.metadata: list[tuple[str, str | bytes]] = []
        self.timeout: float | None = None
        self.error: Status | None = None
        values = dict(headers)
        content_type = values.get(b"content-type", b"")
        self.http_status = 200
        if not content_type.startswith(b"application/grpc"):
            self.http_status = 415
            self._refuse(statuses.INVALID_ARGUMENT, f'invalid gRPC request content-type "{_text(content_type)}"')
        elif values.get(b":method") != b"POST":
            self.http_status = 405
            self._refuse(statuses.INTERNAL, "the method of a gRPC request must be POST")
        for name, value in headers:
            if name == b":path":
                self.path = _text(value)
            elif name not in _TRANSPORT_HEADERS and not name.startswith(b":"):
                self._add_metadata(name, value)
        encoding = values.get(b"grpc-encoding", b"identity")
        if encoding != b"identity":
            text = f'grpc: Decompressor is not installed for grpc-encoding "{_text(encoding)}"'
            self._refuse(statuses.UNIMPLEMENTED, text)
        if b"grpc-timeout" in values:
            self._set_timeout(values[b"grpc-timeout"])

    def _refuse(self, code: int, text: str) -> None:
        if self.error is None:
            self.error = Status(code, text)

    def _add_metadata(self, name: bytes, value: bytes) -> None:
        key = _text(name)
        if not key.endswith("-bin"):
            self.metadata.append((key, _text(value)))
            return
        try:
            self.metadata.append((key, base64.b64decode(value + b"=" * (-len(value) % 4), validate=True)))
        except binascii.Error:
            self._refuse(statuses.INTERNAL, f"malformed binary metadata {_text(value)!r} in header {key!r}")

    def _set_timeout(self, value: bytes) -> None:
        digits, unit = value[:-1], _TIMEOUT_UNITS.get(value[-1:])
        if unit is None or not digits.isdigit() or len(digits) > _TIMEOUT_DIGITS_MAX:
            self._refuse(statuses.INTERNAL, f"malformed grpc-timeout: {_text(value)!r}")
        else:
            self.timeout = int(digits) * unit


def _text(value: bytes) -> str:
    return value.decode("utf-8", "replace")


_NOT_ONE_MESSAGE = Status(statuses.INTERNAL, "a unary request must be exactly one message")
DEADLINE_EXCEEDED = Status(statuses.DEADLINE_EXCEEDED, "context deadline exceeded")


@dataclass(frozen=True, slots=True)
class _ServedMethod:
    """Shared by all calls of one method.

    Attributes:
        table: the handler table.
        row: the method's row in it.
        handle: handles a unary call; see `Table.unary`.
        receive_bytes_max: maximum size of a request.
        handler_failed: reports an exception of a handler and returns the status for the client.
        tasks: the running handlers of streams.
    """

    table: Table
    row: Row
    handle: Callable[[Any, bytes], Any]
    receive_bytes_max: int
    handler_failed: Callable[[Row, BaseException], Status]
    tasks: set[asyncio.Task[None]]


class _Call(Stream):
    """Base class of calls. Implements `coord.server.transport.handler_table.Call`."""

    __slots__ = ("_buffer", "_connection", "_consumed", "_headers", "_method", "_started")

    def __init__(
        self, method: _ServedMethod, connection: GrpcConnection, stream_id: int, headers: RequestHeaders
    ) -> None:
        super().__init__(stream_id)
        self._method = method
        self._connection = connection
        self._headers = headers
        self._started = perf_counter()
        self._buffer = bytearray()  # received, and not passed to the handler yet
        self._consumed = 0  # bytes for which the stream window was not updated yet

    @property
    def buffered(self) -> int:
        """Bytes of requests that the handler has not seen."""
        return len(self._buffer)

    def invocation_metadata(self) -> Sequence[tuple[str, str | bytes]]:
        """Pairs of lower-case key and value."""
        return self._headers.metadata

    def peer(self) -> str:
        """Address of the client."""
        return listeners.client_address(self._connection.transport)

    def time_remaining(self) -> float | None:
        """Seconds until the client's deadline, None without one."""
        timeout = self._headers.timeout
        return None if timeout is None else max(0.0, self._started + timeout - perf_counter())

    def auth_context(self) -> Mapping[str, Sequence[bytes]]:
        """Names in the client's certificate; empty without TLS."""
        return listeners.certificate_names(self._connection.transport)

    def _message_size(self, data: bytes | bytearray) -> int:
        """Size of the first message in `data`, including its prefix.

        Raises:
            Refused: The message is too large, or compressed.
        """
        if len(data) < PREFIX_BYTES:
            return PREFIX_BYTES
        compressed, size = PREFIX.unpack_from(data)
        if compressed:
            raise Refused(Status(statuses.INTERNAL, "grpc: compressed flag set with identity or empty encoding"))
        if size > self._method.receive_bytes_max:
            text = f"grpc: received message larger than max ({size} vs. {self._method.receive_bytes_max})"
            raise Refused(Status(statuses.RESOURCE_EXHAUSTED, text))
        return PREFIX_BYTES + int(size)

    def _add_to_buffer(self, data: bytes) -> None:
        self._buffer += data
        self._consumed += len(data)
        self._connection.count_buffered(len(data))

    def _update_window(self) -> None:
        if self._consumed > STREAM_WINDOW // 2 and not self.complete:
            self._connection.writer.send_window_update(self.stream_id, self._consumed)
            self._consumed = 0


class UnaryCall(_Call):
    """A call with one request and one response."""

    __slots__ = ("_pending",)
    deferrable = True

    def __init__(
        self, method: _ServedMethod, connection: GrpcConnection, stream_id: int, headers: RequestHeaders
    ) -> None:
        super().__init__(method, connection, stream_id, headers)
        self._pending: Any = None

    def data_received(self, data: bytes) -> None:
        """Collect the request, and handle it when it is complete."""
        try:
            if not self.complete or self._buffer:
                data = self._collect(data)
            if not self.complete:
                return
            if self._message_size(data) != len(data):
                raise Refused(_NOT_ONE_MESSAGE)
            response = self._method.handle(self, data[PREFIX_BYTES:])
            if response.__class__ is bytes:
                self._respond(response)
            else:
                self._pending = response
                response.on_done(self._done)
        except Exception as error:  # noqa: BLE001 - answered, and reported unless it is Refused
            self._fail(error)

    def cancelled(self) -> None:
        """The client cancelled the call or disconnected."""
        pending, self._pending = self._pending, None
        if pending is not None:
            pending.cancel()
            self._record(statuses.CANCELLED)

    def refuse(self, status: Status) -> None:
        """Drop the request and end the call."""
        self._buffer.clear()
        self._fail(Refused(status))

    def _collect(self, data: bytes) -> bytes:
        self._add_to_buffer(data)
        if len(self._buffer) > self._message_size(self._buffer):
            raise Refused(_NOT_ONE_MESSAGE)
        if not self.complete:
            self._update_window()
            return b""
        request = bytes(self._buffer)
        self._buffer.clear()  # from now on it may take effect, so it must not be refused
        return request

    def _done(self, pending: Any) -> None:
        if self._pending is None:
            return
        self._pending = None
        try:
            response = pending.result()
            if response.__class__ is list:
                self._record(statuses.OK)
                self._connection.writer.respond_parts(self, response)
            else:
                raw, writer = (
                    response if response.__class__ is bytes else response.SerializeToString(),
                    self._connection.writer,
                )
                # Reads wait for a slow client. Writes that were proposed together cannot, and may return old values.
                if writer.backlog > _UNSENT_BYTES and writer.congested and len(raw) > _SMALL_BUFFER_BYTES:
                    raise Refused(_TOO_SLOW)
                self._respond(raw)
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - as above; the client still waits
            self._fail(error)

    def _respond(self, message: bytes) -> None:
        self._record(statuses.OK)
        self._connection.writer.respond(self, message)

    def _fail(self, error: BaseException) -> None:
        status = error.status if isinstance(error, Refused) else self._method.handler_failed(self._method.row, error)
        self._record(status.code)
        end_call(self._connection, self, status)

    def _record(self, code: int) -> None:
        self._method.table.record(self._method.row, code, perf_counter() - self._started)


class StreamCall(_Call):
    """A call with several messages, handled by a task. Implements `coord.server.transport.handler_table.Stream`."""

    __slots__ = ("_cancelled", "_headers_sent", "_needs_request", "_on_data", "_refusal", "_task", "_timer", "_wakeup")

    def __init__(
        self, method: _ServedMethod, connection: GrpcConnection, stream_id: int, headers: RequestHeaders
    ) -> None:
        super().__init__(method, connection, stream_id, headers)
        self._headers_sent = False
        self._cancelled = False
        self._needs_request = method.row.method.kind is Kind.SERVER_STREAM
        self._refusal: Status | None = None
        self._on_data: Callable[[], None] | None = None
        self._wakeup: asyncio.Future[None] | None = None
        context = Context(self)
        context.on_end(self._cancel)
        loop = asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = loop.create_task(self._handle(context))
        method.tasks.add(self._task)
        self._task.add_done_callback(self._task_done)
        timeout = headers.timeout
        self._timer = None if timeout is None else loop.call_later(timeout, context.end, DEADLINE_EXCEEDED)

    def _cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _task_done(self, task: asyncio.Task[None]) -> None:
        if task.cancelled() and not self._cancelled:
            # The deadline passed before the task began, so `_handle` could not answer.
            end_call(self._connection, self, DEADLINE_EXCEEDED)
        self._method.tasks.discard(task)
        self._task = None
        if self._timer is not None:
            self._timer.cancel()

    def data_received(self, data: bytes) -> None:
        """Keep the bytes until the handler asks for a request."""
        if self._consumed + len(data) > STREAM_WINDOW:
            self.refuse(Status(statuses.INTERNAL, "the client exceeded its flow-control window"))
        elif self._refusal is None:
            self._add_to_buffer(data)
            self._wake()

    def refuse(self, status: Status) -> None:
        """Drop all requests, now and later. The call ends when the handler asks for the next one."""
        self._refusal = status
        self._buffer = bytearray()  # `clear` shrinks in place, and the remains fragmented the heap
        self._wake()

    def _wake(self) -> None:
        if self._on_data is not None:
            self._on_data()
        elif self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)

    def cancelled(self) -> None:
        """The client cancelled the call or disconnected."""
        self._cancelled = True
        self._cancel()

    async def receive(self) -> Any:
        """Return the next request, None if the client has sent all.

        Raises:
            Refused: The request cannot be parsed, or is too large.
        """
        while (request := self._next_request()) is None and not self.complete:
            self._wakeup = asyncio.get_running_loop().create_future()
            try:
                await self._wakeup
            finally:
                self._wakeup = None
        return request

    def _next_request(self) -> Any:
        """Return the next request if it has arrived, otherwise None."""
        if len(self._buffer) < (size := self._message_size(self._buffer)):
            if self._refusal is not None:
                raise Refused(self._refusal)
            if self.complete and (self._buffer or self._needs_request):
                raise Refused(Status(statuses.INTERNAL, "the last request is incomplete"))
            self._update_window()
            return None
        self._needs_request = False
        raw = bytes(self._buffer[PREFIX_BYTES:size])
        del self._buffer[:size]
        return decode(self._method.row, raw)

    async def send(self, message: Any) -> None:
        """Send a message or its encoding; waits for the client's flow-control window.

        Raises:
            ClientDisconnected: The client cancelled the call or disconnected.
            Refused: The client has too much to read on its other streams.
        """
        if self._cancelled:
            raise ClientDisconnected
        raw = message if message.__class__ is bytes else message.SerializeToString()
        if self._connection.unsent_bytes > _UNSENT_BYTES and len(raw) > _SMALL_BUFFER_BYTES:
            raise Refused(_TOO_SLOW)
        headers = b"" if self._headers_sent else frames.start(self.stream_id)
        self._headers_sent = True
        if not self._connection.writer.send(self, raw, headers):
            sent = asyncio.get_running_loop().create_future()
            self.on_sent = lambda: None if sent.done() else sent.set_result(None)
            self._connection.unsent_bytes += len(raw)
            try:
                await sent
            finally:
                self._connection.unsent_bytes -= len(raw)

    async def _handle(self, context: Context) -> None:
        method, status = self._method, Status(statuses.OK, "")
        try:
            await method.table.stream(method.row, context, self)
        except Refused as refused:
            status = refused.status
        except ClientDisconnected:
            return
        except asyncio.CancelledError as error:
            if self._cancelled:
                raise
            status = context.ended or method.handler_failed(method.row, error)
        except Exception as error:  # noqa: BLE001 - reported, and answered with INTERNAL
            status = method.handler_failed(method.row, error)
        if not self._cancelled:
            end_call(self._connection, self, status, headers_sent=self._headers_sent)


BATCH_REQUESTS = 500

Answer = Callable[[list[Any]], Any]
"""Returns the encoded responses to some requests, or a pending for them. It gets the remaining requests again."""


async def answer_in_batches(stream: Any, answer: Answer) -> None:
    """Send one response for each request of a stream, in order, until the client closes its side.

    Raises:
        Refused: A request is invalid, or `answer` refuses it.
    """
    if isinstance(stream, StreamCall):
        await _BatchedCall(stream, answer).run()
        return
    while (request := await stream.receive()) is not None:
        responses = answer([request])
        await stream.send((await responses if isinstance(responses, Pending) else responses)[0])


class _BatchedCall:
    """Answers requests in the callback that read them. Those that arrive meanwhile form the next batch."""

    def __init__(self, call: StreamCall, answer: Answer) -> None:
        self._call = call
        self._answer = answer
        self._requests: list[Any] = []
        self._pending: Pending[Any] | None = None
        self._busy = False  # with a batch, or its responses wait for the client's flow-control window
        self._ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def run(self) -> None:
        self._call._on_data = self._start
        try:
            self._start()
            await self._ended
        finally:
            self._call._on_data = self._call.on_sent = None
            if self._pending is not None:
                self._pending.cancel()

    def _start(self) -> None:
        if self._busy or self._ended.done():
            return
        call, requests = self._call, self._requests
        try:
            while len(requests) < BATCH_REQUESTS and (request := call._next_request()) is not None:
                requests.append(request)
            if requests:
                self._busy = True
                responses = self._answer(requests)
                if isinstance(responses, Pending):
                    self._pending = responses
                    responses.on_done(self._answered)
                else:
                    self._send(responses)
            elif call.complete:
                self._ended.set_result(None)
        except Exception as error:  # noqa: BLE001 - raised by `run`
            self._ended.set_exception(error)

    def _answered(self, responses: Pending[list[bytes]]) -> None:
        if self._ended.done():
            return
        if responses.error is not None:
            self._ended.set_exception(responses.error)
        else:
            self._send(responses.result())

    def _send(self, responses: list[bytes]) -> None:
        call = self._call
        del self._requests[: len(responses)]
        headers, call._headers_sent = b"" if call._headers_sent else frames.start(call.stream_id), True
        if call._connection.writer.send_all(call, responses, headers):
            self._continue()
        else:
            call.on_sent = self._continue

    def _continue(self) -> None:
        call, self._busy = self._call, False
        call.on_sent = None
        if self._requests or call._buffer or call.complete or call._refusal:
            asyncio.get_running_loop().call_soon(self._start)


def end_call(
    connection: Connection, stream: Stream, status: Status, *, headers_sent: bool = False, http_status: int = 200
) -> None:
    """Send the final status of a call."""
    trailers = frames.end(stream.stream_id, status.code, status.text, started=headers_sent, http_status=http_status)
    connection.writer.end(stream, trailers)


class _TaskResult(Pending[Any]):
    """The result of a coroutine, which runs as a task."""

    __slots__ = ("_cancellable", "_task")

    def __init__(self, work: Coroutine[Any, Any, Any], cancellable: bool) -> None:
        super().__init__()
        self._cancellable = cancellable
        self._task = asyncio.ensure_future(work)
        self._task.add_done_callback(self._task_done)

    def cancel(self) -> None:
        if self._cancellable:
            self._task.cancel()

    def _task_done(self, task: asyncio.Task[Any]) -> None:
        if task.cancelled():
            self.fail(asyncio.CancelledError())
        elif (error := task.exception()) is not None:
            self.fail(error)
        else:
            self.resolve(task.result())


def pending_for(work: Coroutine[Any, Any, Any], *, cancellable: bool = False) -> Pending[Any]:
    """Run a coroutine as a task and return a pending for its result. For calls that wait for other members.

    The task goes on when the client gives up, unless it is `cancellable`.
    """
    return _TaskResult(work, cancellable)


def after(first: Pending[Any] | None, start: Callable[[], Any]) -> Any:
    """Call `start` when `first` is done and return a pending for its result; call it at once if `first` is None."""
    return start() if first is None else Chained(first, start)
