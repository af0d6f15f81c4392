"""gRPC calls over the simulated network, for clients and in place of grpcio between members."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, Final

import grpc

from coord._client.http2.exchange import Exchange, StreamCall
from coord._wire import statuses
from coord._wire.frames import call_headers
from coord._wire.methods import Method
from coord._wire.statuses import Refused, Status
from coord.server.config.urls import parse_url
from coord.server.peers.dialer import Dialer

UNREACHABLE: Final = Status(statuses.UNAVAILABLE, "cannot connect")
BROKEN: Final = Status(statuses.UNAVAILABLE, "the connection broke")
DEADLINE: Final = Status(statuses.DEADLINE_EXCEEDED, "Deadline Exceeded")

_KEEPALIVE_SECONDS: Final = 3.0
"""A silent stream breaks after this time, in place of the pings with which grpcio notices a dead machine."""

Metadata = Sequence[tuple[str, str]]


class Call(StreamCall):
    """A call of any kind."""

    def __init__(self, connection: Connection, *, open_ended: bool) -> None:
        super().__init__(open_ended=open_ended)
        self.connection = connection
        self._changed = asyncio.Event()

    def take(self, data: bytes) -> None:
        super().take(data)
        self._changed.set()

    def answered(self) -> None:
        self._changed.set()

    def send(self, request: Any) -> None:
        self.connection.transport.write(self.connection.exchange.send(self, request.SerializeToString()))

    async def receive(self) -> bytes:
        """Return the next response. Raises `Refused` with the final status, even if that is OK."""
        while not self.messages:
            if isinstance(self.answer, Status):
                raise Refused(self.answer)
            self._changed.clear()
            await self._changed.wait()
        return self.messages.popleft()


class Connection(asyncio.Protocol):
    transport: Any

    def __init__(self) -> None:
        self.exchange: Exchange[Call] = Exchange()

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        transport.write(self.exchange.preface())

    def data_received(self, data: bytes) -> None:
        self.transport.write(self.exchange.receive(data))

    def connection_lost(self, exc: Exception | None) -> None:
        self.exchange.exhausted = True
        for call in self.exchange.waiting:
            call.answer = BROKEN
            call.answered()


class Channel:
    """Calls to one port over a lazily opened connection. All errors are `Refused`."""

    def __init__(self, host: str, port: int) -> None:
        self._address = host, port
        self._connection: Connection | None = None
        self._connecting = asyncio.Lock()

    @contextlib.asynccontextmanager
    async def stream(self, path: str, request: Any = None, metadata: Metadata = ()) -> AsyncIterator[Call]:
        """Start a call with one request, or a streaming call if `request` is omitted."""
        async with self._connecting:
            if self._connection is None or self._connection.exchange.exhausted:
                try:
                    loop = asyncio.get_running_loop()
                    async with asyncio.timeout(10):  # a machine that has died for good never responds
                        _, self._connection = await loop.create_connection(Connection, *self._address)
                except OSError:
                    raise Refused(UNREACHABLE) from None

        transport = self._connection.transport
        exchange = self._connection.exchange
        call = Call(self._connection, open_ended=request is None)
        message = None if request is None else request.SerializeToString()
        transport.write(exchange.start(call, call_headers("member", path, None, metadata), message))

        try:
            yield call
        finally:
            transport.write(exchange.cancel(call))

    async def unary(self, path: str, request: Any, timeout: float, metadata: Metadata = ()) -> bytes:
        try:
            async with asyncio.timeout(timeout), self.stream(path, request, metadata) as call:
                return await call.receive()
        except TimeoutError:
            raise Refused(DEADLINE) from None

    async def call(self, method: Method, request: Any, timeout: float = 1.5) -> Any:
        return method.response.FromString(await self.unary(method.path, request, timeout))

    async def close(self) -> None:
        if self._connection is not None:
            self._connection.transport.close()


class PeerChannel(Channel):
    """The part of `grpc.aio.Channel` that members use."""

    async def __aenter__(self) -> PeerChannel:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    def get_state(self) -> grpc.ChannelConnectivity:
        return grpc.ChannelConnectivity.READY  # it connects on demand, without backoff

    def unary_unary(self, path: str, encode: object, decode: Callable[[bytes], Any]) -> Any:
        async def call(request: Any, timeout: float, metadata: Metadata = ()) -> Any:
            try:
                return decode(await self.unary(path, request, timeout, metadata))
            except Refused as refused:
                raise _grpc_error(refused.status) from None

        return call

    def unary_stream(self, path: str, encode: object, decode: Callable[[bytes], Any]) -> Any:
        return lambda request, metadata: _Responses(self.stream(path, request, metadata), decode)


class _Responses:
    def __init__(self, stream: contextlib.AbstractAsyncContextManager[Call], decode: Callable[[bytes], Any]) -> None:
        self._stream = stream
        self._decode = decode
        self._call: Call | None = None

    def __aiter__(self) -> _Responses:
        return self

    async def __anext__(self) -> Any:
        try:
            async with asyncio.timeout(_KEEPALIVE_SECONDS):
                self._call = self._call or await self._stream.__aenter__()
                return self._decode(await self._call.receive())
        except TimeoutError:
            raise _grpc_error(BROKEN) from None
        except Refused as refused:
            raise _grpc_error(refused.status) if refused.status.code else StopAsyncIteration from None

    def cancel(self) -> None:
        if self._call is not None:
            self._call.connection.transport.write(self._call.connection.exchange.cancel(self._call))


def _grpc_error(status: Status) -> Exception:
    [code] = [code for code in grpc.StatusCode if code.value[0] == status.code]
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), status.text)


class SimulatedDialer(Dialer):
    def __init__(self, certificates: Any) -> None:
        self.certificates = certificates  # not loaded: reading the system's CA certificates takes 20 ms

    def open(self, url: str) -> PeerChannel:
        parsed = parse_url(url)
        return PeerChannel(parsed.host, parsed.port)
