"""HTTP/2 for asyncio: all calls and streams of an event loop share one connection to each endpoint.

The socket is read from loop callbacks rather than through an asyncio transport. A transport reports an error if the
loop closes before the client, which is normal for default clients. After a long pause it also reads responses
piecemeal, so calls can time out even though their responses have arrived.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable
from typing import Any, Final

from coord._client.address import Endpoint
from coord._client.http2.dialing import Dialer, Untrusted, connect, not_made
from coord._client.http2.exchange import (
    CONNECT_SECONDS,
    DEAD_SERVER,
    HEALTH_CHECK,
    IDLE_SECONDS,
    KEEPALIVE_SECONDS,
    KEEPALIVE_TIMEOUT_SECONDS,
    RECEIVE_BYTES,
    SILENT_SERVER,
    TIMED_OUT,
    Broken,
    ClientClosed,
    Exchange,
    Metadata,
    ProtocolError,
    StreamCall,
    UnaryCall,
    check_health,
    connect_deadline,
    health_check_failed,
    reason,
)
from coord._client.tls import Tls
from coord._core import fork
from coord._core.clock import now
from coord._core.waiting import AsyncMailbox
from coord._system import event_loops
from coord._system.sockets import SEND_FLAGS, hangup_check
from coord._wire import status, statuses
from coord._wire.statuses import Status

_BLOCKED_SECONDS: Final = 0.01
"""A timer that fires later than this indicates that the loop was blocked."""

_GRACE_SECONDS: Final = 1.0
"""Maximum grace period for calls that timed out while the loop was blocked."""

AsyncWaker = AsyncMailbox
"""Wakes a task that is waiting for a response. See `coord._client.http2.transport_threads.Waker`."""


class AsyncPool:
    """Makes calls to one endpoint, for the tasks of one event loop.

    Attributes:
        endpoint: The target endpoint.
        closed: Set by `close`.
        ready: Whether the last call got a response. If not, the server is checked before the next one.
        used: Time of the last response.
    """

    def __init__(self, endpoint: Endpoint, tls: Tls | None = None) -> None:
        self.endpoint = endpoint
        self.closed = self.ready = False
        self.used = 0.0
        self._dialer = Dialer(endpoint, tls)
        self._connection: SharedConnection | None = None  # for new calls
        self._open: set[SharedConnection] = set()  # includes earlier connections with calls in progress
        self._connecting: asyncio.Task[SharedConnection] | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._generation = fork.generation

    def __del__(self) -> None:
        # The loop references open connections, so they would leak if the client is never closed.
        if self._open and self._loop is not None and self._generation == fork.generation:
            try:
                self._loop.call_soon_threadsafe(_close_all, self._open)
            except RuntimeError:  # the loop is closed
                _close_all(self._open)

    async def call(self, path: str, message: bytes, until: float | None, metadata: Metadata | None) -> bytes | Status:
        """See `coord._client.http2.transport_threads.Pool.call`.

        Raises:
            Broken: If no response arrived.
            ClientClosed: If the pool was closed and nothing was sent.
        """
        headers = self._dialer.headers.of(path, until, metadata)
        answer: bytes | Status = status.NOT_TAKEN
        for _ in range(2):
            connection = self._usable() or await self._connect(until)
            answer = await connection.call(headers, message, until)
            if answer != status.NOT_TAKEN:
                break  # otherwise the server closed the connection without reading the request, e.g. at a request limit
        return answer

    async def connect(self, until: float | None) -> None:
        """Check that the server responds, on the current or a new connection.

        Raises:
            Broken: If it does not.
            ClientClosed: If the pool was closed.
        """
        connection = self._usable()
        if connection is None:
            await self._connect(until)
            return
        limit = connect_deadline(until)
        try:
            answer = await connection.call(self._dialer.headers.of(HEALTH_CHECK, limit, None), b"", limit)
        except Broken as broken:
            self._retire(connection)
            raise health_check_failed(broken, until) from broken
        check_health(answer)

    async def call_on_stream(
        self, path: str, message: bytes, until: float | None, metadata: Metadata | None
    ) -> bytes | Status:
        """Like `call`, but for a method with streaming requests.

        Raises:
            Broken: If no response arrived.
            ClientClosed: If the pool was closed and nothing was sent.
        """
        stream = await self.stream(path, None, deadline=until, until=until, metadata=metadata)
        try:
            stream.send(message)
            while True:
                answer = await stream.receive()
                if answer is not None:
                    return answer
        finally:
            stream.cancel()

    async def stream(
        self,
        path: str,
        message: bytes | None,
        *,
        deadline: float | None,
        until: float | None,
        metadata: Metadata | None,
        waker: AsyncWaker | None = None,
    ) -> AsyncRawStream:
        """Open an `AsyncRawStream`. `deadline` applies to connecting.

        Raises:
            Broken: If connecting fails.
            ClientClosed: If the pool was closed.
        """
        connection = self._usable() or await self._connect(deadline)
        return AsyncRawStream(
            connection, self._dialer.headers.of(path, until, metadata), message, until, waker or AsyncWaker()
        )

    def drop_idle(self) -> None:
        """Use a new connection for future calls after a failure. Calls in progress may finish."""
        if self._connection is not None:
            self._retire(self._connection)

    def close(self) -> None:
        """Abort all calls and streams, and reject new ones."""
        self.closed = True
        if self._connecting is not None:
            self._connecting.cancel()
        self.drop_idle()
        _close_all(self._open)

    def _usable(self) -> SharedConnection | None:
        connection = self._connection
        if connection is None or connection.is_open:
            return connection
        self._retire(connection)
        return None

    def _retire(self, connection: SharedConnection) -> None:
        if self._connection is connection:
            self._connection = None
        connection.retire()

    async def _connect(self, until: float | None) -> SharedConnection:
        """Wait for a new connection. Concurrent callers share one attempt."""
        if self.closed:
            raise ClientClosed
        if self._connecting is None:
            self._connecting = asyncio.create_task(self._new_connection(), name="coord-connect")
            self._connecting.add_done_callback(self._connected)
        connecting = self._connecting
        await asyncio.wait([connecting], timeout=None if until is None else max(0.0, until - now()))
        if self.closed:
            raise ClientClosed
        if not connecting.done():
            raise Broken(status.CONNECT_TIMED_OUT, sent=False)
        error = connecting.exception()
        if isinstance(error, Broken):
            raise Broken(error.status, sent=False) from error  # a fresh exception for each caller
        return connecting.result()

    def _connected(self, connecting: asyncio.Task[SharedConnection]) -> None:
        self._connecting = None
        if connecting.cancelled() or connecting.exception() is not None:
            return
        self._connection = connecting.result()
        if self.closed:
            self.drop_idle()

    async def _new_connection(self) -> SharedConnection:
        loop = self._loop = asyncio.get_running_loop()
        made: SharedConnection | None = None
        try:
            places = await self._dialer.address.find()
            async with asyncio.timeout(CONNECT_SECONDS):
                exchange: Exchange[Any] = self._dialer.exchange()
                made = SharedConnection(loop, await connect(places, CONNECT_SECONDS), exchange, self._open.discard)
                self._open.add(made)
                await made.established
            if not made.is_open:
                raise Broken(status.unreached("the server accepts no more requests"), sent=False)
        except BaseException as error:
            if made is not None:
                made.close("the connection is no longer needed")
                self._open.discard(made)  # it may have ended before it was added
            if isinstance(error, OSError):
                why = SILENT_SERVER if made is not None and error.errno is None else reason(not_made(error))
                raise Broken(status.unreached(why), sent=False) from error
            raise
        return made


class SharedConnection:
    """An HTTP/2 connection shared by any number of tasks.

    Attributes:
        established: Done when the server has sent its settings.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        connected: socket.socket,
        exchange: Exchange[_TaskCall | _TaskStream],
        on_end: Callable[[SharedConnection], object],
    ) -> None:
        """Send the preface on a connected socket. `on_end` is called when the connection closes."""
        self.established: asyncio.Future[None] = loop.create_future()
        self._loop = loop
        self._socket = connected
        self._on_end = on_end
        self._exchange = exchange
        self._closed_by_server = hangup_check(connected)
        self._readiness = event_loops.readiness(loop)
        self._ended = self._retired = False
        self._heard = 0.0  # on the loop's clock
        self._pinged = False  # since then
        self._keepalive: asyncio.TimerHandle | None = None
        self._outgoing: list[bytes] = []
        self._sent_this_turn = False  # of the loop
        self._blocked = False  # buffered until the socket is writable
        self._readiness.add_reader(connected, self._read)
        self._write(self._exchange.preface())

    @property
    def is_open(self) -> bool:
        """Return whether new calls are accepted. Detects a server-side close before the loop does."""
        if self._ended or self._retired or self._exchange.exhausted or self._closed_by_server():
            return False
        # A firewall may have silently dropped an idle connection.
        return bool(self._exchange.calls) or self._loop.time() - self._heard < IDLE_SECONDS

    async def call(self, headers: bytes, message: bytes, until: float | None) -> bytes | Status:
        """Send a request and return the response message, or the status that the server sent instead.

        Raises:
            Broken: If no response arrived. A timeout does not affect other calls.
        """
        call = _TaskCall(self._loop)
        self.start(call, headers, message)
        if until is not None:
            left = until - now()
            call.timer = self._loop.call_later(left, self._expire, call, self._loop.time() + left)
        try:
            return await call.future
        finally:
            if call.timer is not None:
                call.timer.cancel()
            self.cancel(call)

    def start(self, call: _TaskCall | _TaskStream, headers: bytes, message: bytes | None) -> None:
        """Start a call or stream.

        Raises:
            Broken: If the connection ended after it was chosen.
        """
        if self._ended or self._retired:
            raise Broken(status.unreached("the connection was closed"), sent=False)
        self._write(self._exchange.start(call, headers, message))
        if self._keepalive is None:
            self._heard, self._pinged = self._loop.time(), False
            self._keepalive = self._loop.call_later(KEEPALIVE_SECONDS, self._keep_alive)

    def send(self, stream: _TaskStream, message: bytes) -> None:
        """Send another request on a stream."""
        self._write(self._exchange.send(stream, message))

    def consumed(self, stream: _TaskStream) -> None:
        """Record that the reader consumed a stream message."""
        self._write(self._exchange.consumed(stream))

    def cancel(self, call: _TaskCall | _TaskStream) -> None:
        """Cancel a call or stream. Does nothing if it has already finished."""
        self._write(self._exchange.cancel(call))
        if self._retired:
            self.retire()

    def retire(self) -> None:
        """Stop accepting calls, and close when the last one finishes."""
        self._retired = True
        if not self._exchange.waiting:
            self.close("the connection is no longer needed")

    def close(self, why: str, code: int = statuses.UNAVAILABLE) -> None:
        """Immediately fail all calls and streams with this status."""
        if self._ended:
            return
        self._ended = True
        if self._loop.is_closed():  # along with all buffered data
            self._socket.close()
            self._on_end(self)
            return
        self._readiness.remove_reader(self._socket)
        self._readiness.remove_writer(self._socket)
        with contextlib.suppress(OSError):  # a forked child may share the socket, so close() is not enough
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
        if self._keepalive is not None:
            self._keepalive.cancel()
        if not self.established.done():
            unreached = status.unreached(why) if code == statuses.UNAVAILABLE else Status(code, why)
            self.established.set_exception(Broken(unreached, sent=False))
            self.established.exception()  # mark as retrieved in case it is never awaited
        for call in self._exchange.waiting:
            call.fail(Status(code, why))
        self._on_end(self)

    def _read(self) -> None:
        try:
            data = self._socket.recv(RECEIVE_BYTES)
        except BlockingIOError:
            return
        except OSError as error:
            self.close(reason(error))
            return
        if not data:
            self.close(self._exchange.closed)
            return
        self._heard, self._pinged = self._loop.time(), False
        try:
            self._write(self._exchange.receive(data))
        except ProtocolError as error:
            self.close(str(error))
            return
        except Untrusted as error:
            self.close(str(error), statuses.UNAUTHENTICATED)
            return
        if self._exchange.established and not self.established.done():
            self.established.set_result(None)
        if self._retired:
            self.retire()

    def _expire(self, call: _TaskCall, due: float) -> None:
        """Handle a call timeout. If the loop was blocked, the response may have arrived but not been read yet."""
        late = self._loop.time() - due
        if late < _BLOCKED_SECONDS:
            call.fail(TIMED_OUT)
        else:
            call.timer = self._loop.call_later(min(late, _GRACE_SECONDS), call.fail, TIMED_OUT)

    def _keep_alive(self) -> None:
        """Send a PING after a long idle period, and close if the previous one was not acknowledged."""
        self._keepalive = None
        if not self._exchange.calls:
            return
        if self._pinged:
            self.close(DEAD_SERVER)
            return
        wait = KEEPALIVE_SECONDS - (self._loop.time() - self._heard)
        if wait <= 0:
            self._write(self._exchange.ping())
            self._pinged, wait = True, KEEPALIVE_TIMEOUT_SECONDS
        self._keepalive = self._loop.call_later(wait, self._keep_alive)

    def _write(self, data: bytes) -> None:
        """Send the first write of a loop iteration immediately, and batch the rest."""
        if not data or self._ended:
            return
        self._outgoing.append(data)
        if not self._sent_this_turn:
            self._sent_this_turn = True
            self._loop.call_soon(self._next_turn)
            self._send()

    def _next_turn(self) -> None:
        self._sent_this_turn = False
        self._send()

    def _send(self) -> None:
        if not self._outgoing or self._blocked or self._ended:
            return
        data = self._outgoing[0] if len(self._outgoing) == 1 else b"".join(self._outgoing)
        self._outgoing.clear()
        try:
            size = self._socket.send(data, SEND_FLAGS)
        except BlockingIOError:
            size = 0
        except OSError:
            # Responses may have arrived before the connection broke. _read processes them, then sees the EOF.
            self._blocked = True
            return
        if size < len(data):
            self._outgoing.append(data[size:])
            self._blocked = True
            self._readiness.add_writer(self._socket, self._writable)

    def _writable(self) -> None:
        self._readiness.remove_writer(self._socket)
        self._blocked = False
        self._send()


class AsyncRawStream:
    """A stream used by a single task."""

    def __init__(
        self,
        connection: SharedConnection,
        headers: bytes,
        message: bytes | None,
        until: float | None,
        waker: AsyncWaker,
    ) -> None:
        """Open the stream. See `coord._client.http2.transport_threads.RawStream`.

        Raises:
            Broken: If the connection ended.
        """
        self._connection = connection
        self._stream = _TaskStream(waker, open_ended=message is None)
        self._until = until
        connection.start(self._stream, headers, message)

    def send(self, message: bytes) -> None:
        """Send another request."""
        self._connection.send(self._stream, message)

    async def receive(self, until: float | None = None) -> bytes | Status | None:
        """See `coord._client.http2.transport_threads.RawStream.receive`.

        Raises:
            Broken: If the connection ended or the stream's deadline passed.
        """
        stream = self._stream
        if not stream.messages and stream.answer is None and stream.failure is None:
            limits = [each for each in (until, self._until) if each is not None]
            await stream.waker.wait(min(limits) - now() if limits else None)
        if stream.messages:
            message = stream.messages.popleft()
            self._connection.consumed(stream)
            return message
        if stream.answer is not None:
            return stream.answer
        if stream.failure is not None:
            raise Broken(stream.failure, sent=True)
        if self._until is not None and now() >= self._until:
            raise Broken(TIMED_OUT, sent=True)
        return None

    def cancel(self) -> None:
        """Close the stream. Idempotent."""
        self._connection.cancel(self._stream)
        if self._stream.failure is None:
            self._stream.fail(Status(statuses.CANCELLED, "the stream was cancelled"))


class _TaskCall(UnaryCall):
    """A call awaited by a task."""

    __slots__ = ("future", "timer")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self.future: asyncio.Future[bytes | Status] = loop.create_future()
        self.timer: asyncio.TimerHandle | None = None

    def answered(self) -> None:
        """Wake the task."""
        if not self.future.done():
            self.future.set_result(self.answer or b"")

    def fail(self, why: Status) -> None:
        """Fail the call without a response."""
        if not self.future.done():
            self.future.set_exception(Broken(why, sent=self.sent))


class _TaskStream(StreamCall):
    """A stream read by a task."""

    __slots__ = ("failure", "waker")

    def __init__(self, waker: AsyncWaker, *, open_ended: bool) -> None:
        super().__init__(open_ended=open_ended)
        self.waker = waker
        self.failure: Status | None = None

    def take(self, data: bytes) -> None:
        """Wake the task for each message."""
        super().take(data)
        if self.messages:
            self.waker.post()

    def answered(self) -> None:
        """Wake the task when the stream ends."""
        self.waker.post()

    def fail(self, why: Status) -> None:
        """Abort the stream without a status from the server."""
        self.failure = why
        self.waker.post()


def _close_all(connections: set[SharedConnection]) -> None:
    for connection in tuple(connections):
        connection.close("the client was closed")
