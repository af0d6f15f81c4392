"""HTTP/2 for threads: each call runs in the calling thread and has exclusive use of a connection.

As a result, no thread depends on another, a signal handler can make a call while its thread is in the middle of one,
and an abandoned call is cleaned up with its connection. `Pool` keeps connections for reuse. There are no locks: every
step that two threads could take concurrently is a single atomic operation.
"""

from __future__ import annotations

import contextlib
import errno
import socket
import threading
import weakref
from collections import deque
from typing import Final

from coord._client.address import Endpoint
from coord._client.http2.dialing import (
    NO_ADDRESS,
    Address,
    Dialer,
    SocketAddress,
    Untrusted,
    new_socket,
    no_host,
    not_made,
)
from coord._client.http2.exchange import (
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
    ConnectionEnded,
    Exchange,
    Metadata,
    ProtocolError,
    StreamCall,
    TimedOut,
    UnaryCall,
    check_health,
    connect_deadline,
    health_check_failed,
    is_network_error,
    not_connected,
    reason,
)
from coord._client.http2.waker import Waker as Waker  # generated code imports it from here
from coord._client.http2.waker import check_poll
from coord._client.tls import Tls
from coord._core import fork
from coord._core.clock import now
from coord._core.waiting import Mailbox, next_sleep
from coord._system.sockets import READABLE, SEND_FLAGS, WRITABLE, new_poll
from coord._wire import status, statuses
from coord._wire.statuses import Status

_FORKED: Final = "a signal handler forked the process during a call"

_SHORTEST_TIMEOUT: Final = 0.001  # for sockets; 0 would mean non-blocking

_READS_OF_IDLE: Final = 100
"""Maximum reads on an idle connection. If the server keeps sending beyond that, the connection is closed."""


class Pool:
    """Makes calls to one endpoint, for any number of threads.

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
        # Weak, because an interrupt may occur before anything else references a connection.
        self._connectors: set[weakref.ref[Connector]] = set()
        self._idle: deque[PooledConnection] = deque()  # most recently used first
        # Idle open streams, with their last-use time and the metadata they were opened with.
        self._idle_streams: deque[tuple[float, Metadata | None, RawStream]] = deque()

    def call(self, path: str, message: bytes, until: float | None, metadata: Metadata | None) -> bytes | Status:
        """Send a request and return the response message, or the status that the server sent instead.

        Args:
            path: The method path.
            message: The request.
            until: The deadline, or None for no limit.
            metadata: Additional request headers.

        Raises:
            Broken: If no response arrived.
            ClientClosed: If the pool was closed and nothing was sent.
        """
        headers = self._dialer.headers.of(path, until, metadata)
        answer: bytes | Status = status.NOT_TAKEN
        for _ in range(2):
            connection = self._take() or self._connect(until)
            try:
                answer = connection.call(headers, message, until)
            finally:
                self._give_back(connection)
            if answer != status.NOT_TAKEN:
                break  # otherwise the server closed the connection without reading the request, e.g. at a request limit
        return answer

    def connect(self, until: float | None) -> None:
        """Check that the server responds, on a new or an idle connection.

        Raises:
            Broken: If it does not.
            ClientClosed: If the pool was closed.
        """
        connection = self._take()
        if connection is None:
            self._give_back(self._connect(until))
            return
        limit = connect_deadline(until)
        try:
            answer = connection.call(self._dialer.headers.of(HEALTH_CHECK, limit, None), b"", limit)
        except Broken as broken:
            self.drop_idle()
            raise health_check_failed(broken, until) from broken
        finally:
            self._give_back(connection)
        check_health(answer)

    def call_on_stream(
        self, path: str, message: bytes, until: float | None, metadata: Metadata | None
    ) -> bytes | Status:
        """Like `call`, but for a method with streaming requests. The stream stays open for the next call.

        ``etcd grpc-proxy`` ignores a lease renewal if the stream is closed right after it.

        Raises:
            Broken: If no response arrived.
            ClientClosed: If the pool was closed and nothing was sent.
        """
        while self._idle_streams:
            try:
                used, known, stream = self._idle_streams.pop()
            except IndexError:
                break  # another thread got there first
            if known == metadata and now() - used < IDLE_SECONDS:
                try:
                    answer = self._ask(stream, message, until, metadata)
                except Broken as broken:
                    if broken.status is TIMED_OUT:
                        raise
                else:
                    if isinstance(answer, bytes):
                        return answer  # a status may already have arrived if the server was stopped
            stream.cancel()
        stream = self.stream(path, None, deadline=until, until=None, metadata=metadata)
        return self._ask(stream, message, until, metadata)

    def _ask(self, stream: RawStream, message: bytes, until: float | None, metadata: Metadata | None) -> bytes | Status:
        stream.resume()
        stream.send(message)
        answer = stream.receive(until)
        if answer is None:
            stream.cancel()  # a late response would be mistaken for the next request's
            self.drop_idle()
            raise Broken(TIMED_OUT, sent=True)
        if isinstance(answer, bytes):
            self._idle_streams.append((now(), metadata, stream))
            if self.closed:
                self.drop_idle()
        else:
            stream.cancel()
        return answer

    def stream(
        self,
        path: str,
        message: bytes | None,
        *,
        deadline: float | None,
        until: float | None,
        metadata: Metadata | None,
        waker: Waker | None = None,
    ) -> RawStream:
        """Open a `RawStream`. `deadline` applies to connecting.

        Raises:
            Broken: If connecting fails.
            ClientClosed: If the pool was closed.
        """
        connection = self._take() or self._connect(deadline)
        return RawStream(connection, self._dialer.headers.of(path, until, metadata), message, until, waker)

    def drop_idle(self) -> None:
        """Close idle connections after a failure, since they may be broken too."""
        with contextlib.suppress(IndexError):  # another thread may take the last one
            while self._idle_streams:
                self._idle_streams.pop()[-1].cancel()
        with contextlib.suppress(IndexError):
            while self._idle:
                self._idle.pop().connector.close()

    def close(self) -> None:
        """Abort all calls and streams, and reject new ones. In a forked child, the parent is not affected."""
        self.closed = True
        self.drop_idle()
        for connector in self._open_connectors():
            connector.abort()

    def _open_connectors(self) -> list[Connector]:
        # Copy to a set, not a tuple: allocating a tuple can trigger garbage collection, which mutates the set.
        return [found for each in self._connectors.copy() if (found := each()) is not None and not found.closed]

    def _take(self) -> PooledConnection | None:
        """Return an idle connection that is still open, if any."""
        while self._idle:
            try:
                connection = self._idle.pop()
            except IndexError:
                return None
            if now() - connection.used < IDLE_SECONDS and (not connection.readable.poll(0) or connection.is_open()):
                return connection
            connection.connector.close()
        return None

    def _connect(self, until: float | None) -> PooledConnection:
        connector = Connector()
        self._connectors.add(weakref.ref(connector, self._connectors.discard))
        if self.closed:  # checked once close() can see the connector
            raise ClientClosed
        return PooledConnection(connector, self._dialer, until)

    def _give_back(self, connection: PooledConnection) -> None:
        if connection.exhausted:
            connection.connector.close()
            return
        self._idle.append(connection)
        if self.closed:
            self.drop_idle()
        try:
            while connection.used - self._idle[0].used > IDLE_SECONDS:
                self._idle.popleft().connector.close()
        except IndexError:
            return  # another thread took the last one


class PooledConnection:
    """An HTTP/2 connection, used by one thread at a time.

    Attributes:
        connector: Owns the socket. Aborting it interrupts the current call.
        exchange: The protocol state.
        readable: Polls the socket for input.
        used: When the last call finished.
        heard: Start of the current idle period, for keepalive.
        exhausted: Whether the connection can no longer be used for calls.
    """

    __slots__ = ("_pinged", "_socket", "connector", "exchange", "exhausted", "heard", "readable", "used")

    def __init__(self, connector: Connector, dialer: Dialer, until: float | None) -> None:
        """Connect, and wait for the server's settings.

        Raises:
            Broken: If connecting did not succeed by the deadline, or within `CONNECT_SECONDS` of the name lookup.
            UsageError: If a certificate cannot be read.
        """
        check_poll()
        self.connector = connector
        self.exhausted = False
        self.heard = now()
        self._pinged = float("-inf")
        self.readable = new_poll()
        try:
            places = connector.find(dialer.address, until)
            self.exchange: Exchange[UnaryCall] = dialer.exchange()
            limit = connect_deadline(until)
            self._socket = connector.connect(places, limit)
            self.readable.register(self._socket, READABLE)
            self.send(self.exchange.preface(), limit)
            while not self.exchange.established:
                self.send(self.exchange.receive(self.receive(limit)), limit)
            if self.exchange.exhausted:
                raise ConnectionEnded("the server accepts no more requests")
        except Untrusted as error:
            connector.close()
            raise Broken(Status(statuses.UNAUTHENTICATED, str(error)), sent=False) from error
        except (OSError, ConnectionEnded, ProtocolError) as error:
            connector.close()
            if not is_network_error(error):
                raise
            timed_out = isinstance(error, TimedOut | TimeoutError)
            why = SILENT_SERVER if isinstance(error, TimedOut) else reason(error)
            raise not_connected(why, until, timed_out=timed_out) from error
        self.used = now()

    def call(self, headers: bytes, message: bytes, until: float | None) -> bytes | Status:
        """Send a request and return the response message, or the status that the server sent instead.

        Raises:
            Broken: If no response arrived. Like any other exception, this leaves the connection exhausted.
        """
        self.exhausted = True
        self.heard = now()
        exchange = self.exchange
        call = UnaryCall()
        sent = False
        try:
            self.send(exchange.start(call, headers, message), until)
            sent = call.sent
            while call.answer is None:
                outgoing = exchange.receive(self.receive(until))
                sent = call.sent  # read here, because the next line may fail to send something else
                if outgoing:
                    self.send(outgoing, until)
                if until is not None and call.answer is None and now() >= until:
                    raise TimedOut
        except (OSError, ConnectionEnded, ProtocolError) as error:
            if not is_network_error(error):
                raise
            if call.answer is None:
                why = TIMED_OUT if isinstance(error, TimedOut) else Status(statuses.UNAVAILABLE, reason(error))
                raise Broken(why, sent=sent) from error
        else:
            self.exhausted = exchange.exhausted
        self.used = now()
        return call.answer

    def is_open(self) -> bool:
        """Process data that arrived while idle, and return whether the connection is still open."""
        try:
            for _ in range(_READS_OF_IDLE):
                if not self.readable.poll(0):
                    return not self.exchange.exhausted
                self.send(self.exchange.receive(self._read()), now())
        except (OSError, ConnectionEnded, ProtocolError) as error:
            if not is_network_error(error):
                raise
        return False

    def send(self, data: bytes, until: float | None) -> None:
        """Send all of `data`.

        Raises:
            TimedOut: If the data could not be sent in time.
            ConnectionEnded, OSError: If the connection ended.
        """
        if not data:
            return
        if self.connector.generation != fork.generation:
            raise ConnectionEnded(_FORKED)
        try:
            size = self._socket.send(data, SEND_FLAGS)
        except BlockingIOError:
            size = 0
        if size == len(data):
            return
        rest = memoryview(data)[size:]
        writable = new_poll()
        writable.register(self._socket, WRITABLE)
        progress = instant = now()
        while rest:
            if self.connector.generation != fork.generation:
                raise ConnectionEnded(_FORKED)
            if writable.poll(1000 * next_sleep(None if until is None else until - instant)):
                rest = rest[self._socket.send(rest, SEND_FLAGS) :]
                progress = now()
            elif until is not None and instant >= until:
                raise TimedOut
            elif instant - progress >= KEEPALIVE_SECONDS + KEEPALIVE_TIMEOUT_SECONDS:
                raise ConnectionEnded(DEAD_SERVER)
            instant = now()

    def receive(self, until: float | None) -> bytes:
        """Wait for data and return it.

        Raises:
            TimedOut: If no data arrived in time.
            ConnectionEnded, OSError: If the connection ended.
        """
        instant = now()
        # Read the clock before each poll, so that a suspended process still sees data that has since arrived.
        while not self.readable.poll(1000 * next_sleep(None if until is None else until - instant)):
            if until is not None and instant >= until:
                raise TimedOut
            self._keep_alive(instant)
            instant = now()
        try:
            return self._read()
        except BlockingIOError:  # Only the stream's waker is readable, so the server may still be unresponsive.
            self._keep_alive(instant)
            raise

    def _keep_alive(self, instant: float) -> None:
        """Send a PING after a long idle period.

        Raises:
            ConnectionEnded, OSError: If the server did not acknowledge the previous PING.
        """
        if self._pinged > self.heard:
            if instant - self._pinged >= KEEPALIVE_TIMEOUT_SECONDS:
                raise ConnectionEnded(DEAD_SERVER)
        elif instant - self.heard >= KEEPALIVE_SECONDS:
            self._pinged = instant
            try:
                self.send(self.exchange.ping(), instant + KEEPALIVE_TIMEOUT_SECONDS)
            except TimedOut as error:  # partially sent, so the connection is unusable
                raise ConnectionEnded(DEAD_SERVER) from error

    def _read(self) -> bytes:
        if self.connector.generation != fork.generation:
            raise ConnectionEnded(_FORKED)
        data = self._socket.recv(RECEIVE_BYTES)
        if not data:
            raise ConnectionEnded(self.exchange.closed)
        self.heard = now()
        return data


class RawStream:
    """A stream on a dedicated connection, used by one thread. `Pool.close` can abort it from any thread."""

    def __init__(
        self,
        connection: PooledConnection,
        headers: bytes,
        message: bytes | None,
        until: float | None,
        waker: Waker | None,
    ) -> None:
        """Open it.

        Args:
            connection: The dedicated connection.
            headers: The request headers.
            message: The request of a server stream, or None for a bidirectional stream.
            until: The stream's deadline, or None for no limit.
            waker: Posting to it interrupts `receive`.

        Raises:
            Broken: If the connection ended.
        """
        self._connection = connection
        self._exchange = connection.exchange
        self._stream = StreamCall(open_ended=message is None)
        self._until = until
        self._waker = waker
        if waker is not None:
            connection.readable.register(waker, READABLE)
        self.resume()
        self._send(self._exchange.start(self._stream, headers, message))

    def resume(self) -> None:
        """Resume reading after a pause, which does not count as server idle time."""
        self._connection.heard = now()

    def send(self, message: bytes) -> None:
        """Send another request.

        Raises:
            Broken: If the connection ended.
        """
        self._send(self._exchange.send(self._stream, message))

    def receive(self, until: float | None = None) -> bytes | Status | None:
        """Return the next response, or the status after the last one.

        Returns None if `until` passes or the waker is posted first.

        Raises:
            Broken: If the connection ended or the stream's deadline passed.
        """
        stream = self._stream
        while not stream.messages:
            if stream.answer is not None:
                return stream.answer
            if not self._wait(until):
                return None
        message = stream.messages.popleft()
        self._send(self._exchange.consumed(stream))
        return message

    def cancel(self) -> None:
        """Close the stream. Idempotent."""
        self._connection.connector.close()

    def _send(self, data: bytes) -> None:
        try:
            self._connection.send(data, self._until)
        except (OSError, ConnectionEnded) as error:
            raise self._broken(error) from error

    def _wait(self, until: float | None) -> bool:
        """Wait for any data. Return False on timeout or if the waker was posted."""
        limits = [each for each in (until, self._until) if each is not None]
        try:
            data = self._connection.receive(min(limits, default=None))
            self._connection.send(self._exchange.receive(data), self._until)
        except BlockingIOError:  # only the waker is readable
            if self._waker is not None:
                self._waker.clear()
            return False
        except TimedOut as error:
            if self._until is None or now() < self._until:
                return False
            raise Broken(TIMED_OUT, sent=True) from error
        except (OSError, ConnectionEnded, ProtocolError) as error:
            raise self._broken(error) from error
        return True

    def _broken(self, error: Exception) -> Broken:
        self._connection.connector.close()
        if not is_network_error(error):
            raise error
        return Broken(Status(statuses.UNAVAILABLE, reason(error)), sent=True)


class Connector:
    """Connects a socket. One thread uses it; any thread may `abort` it.

    Attributes:
        closed: Whether the socket was closed.
        generation: Identifies the process that created it; see `coord._core.fork`.
    """

    __slots__ = ("__weakref__", "_aborted", "_closing", "_mailbox", "_socket", "closed", "generation")

    def __init__(self) -> None:
        self._socket: socket.socket | None = None
        self._aborted = False
        self._mailbox = Mailbox()
        # Descriptor numbers are reused after close, and abort() must not hit an unrelated file.
        self._closing = threading.RLock()
        self.generation = fork.generation
        self.closed = False

    def __del__(self) -> None:
        if not getattr(self, "closed", True):  # interrupted before anything else referenced it
            self.close()

    def find(self, address: Address, until: float | None) -> list[SocketAddress]:
        """Wait for the address lookup to finish.

        Raises:
            TimedOut: If the resolver did not respond in time.
            OSError: If there is no such host.
        """
        while (places := address.look(self._mailbox)) is None:
            if not self._mailbox.wait(None if until is None else until - now()):
                raise TimedOut
            self._check_aborted()
        return places

    def connect(self, places: list[SocketAddress], until: float) -> socket.socket:
        """Connect to the first address that accepts.

        Raises:
            OSError: If no address accepted before `until`.
        """
        for left in range(len(places), 0, -1):
            family, place = places[-left]
            made = self._socket = new_socket(family)
            try:
                self._check_aborted()
                made.settimeout(max((until - now()) / left, _SHORTEST_TIMEOUT))
                made.connect(place)
                made.setblocking(False)
            except OSError as error:
                with self._closing:
                    made.close()
                if error.errno is None and str(error) != "timed out":
                    raise  # raised by a signal handler
                if left == 1 or self._aborted:
                    raise not_made(error) from None
            else:
                return made
        raise no_host(NO_ADDRESS)

    def abort(self) -> None:
        """Abort the current operation. Safe to call from any thread."""
        if self.generation != fork.generation:
            self.close()
            return
        self._aborted = True
        self._mailbox.post()
        with self._closing:
            self._shut_down()

    def close(self) -> None:
        """Close the socket."""
        self.closed = True
        if self.generation != fork.generation:
            return  # the fork hook has closed it, and a thread of the parent may have held the lock
        with self._closing:
            self._shut_down()  # A forked child may share the socket, so close() alone would not notify the server.
            if self._socket is not None:
                self._socket.close()

    def _shut_down(self) -> None:
        if self._socket is not None:
            with contextlib.suppress(OSError):  # the connection may already be closed
                self._socket.shutdown(socket.SHUT_RDWR)

    def _check_aborted(self) -> None:
        if self._aborted:
            raise OSError(errno.ECANCELED, "the client was closed")
