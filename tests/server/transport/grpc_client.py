"""A gRPC client that is connected in memory to a server with one handler."""

import asyncio
from typing import Any

from coord._wire import methods
from coord.server.transport.grpc_server import GrpcServer
from coord.server.transport.handler_table import Route, Table
from coord.server.transport.http2.keepalive import KeepalivePolicy
from tests.server.transport.http2.peer import HEADERS, Client

LIMIT = 1000


class GrpcClient(Client):
    """A client of a server with one handler, on the running loop."""

    def __init__(self, method: Any, handler: Any, **network: Any) -> None:
        self.table = Table([Route(method, handler, batched=method is methods.LEASE_KEEP_ALIVE)])
        self.path = method.path
        self.handler_errors: list[BaseException] = []
        self.server = GrpcServer(
            self.table, receive_bytes_max=LIMIT, keepalive=KeepalivePolicy(), on_error=self.handler_errors.append
        )
        super().__init__(self.server, loop=asyncio.get_running_loop(), **network)
        self.connect()

    @property
    def codes(self) -> dict[int, int]:
        """Number of calls by status code."""
        (route,) = self.table
        return dict(route.metrics.codes)

    def headers(self, *more: tuple[str, str]) -> list[tuple[str, str]]:
        """Return the request headers for the server's method, followed by `more`."""
        return [*((name, self.path if name == ":path" else value) for name, value in HEADERS), *more]

    def call(self, request: Any, *more: tuple[str, str]) -> int:
        """Send a complete request with these extra headers, and return the ID of its stream."""
        return self.request(message(request), self.headers(*more))

    def start_stream(self, *requests: Any, **options: Any) -> int:
        """Start a stream that stays open."""
        stream_id = self.open(self.headers(*options.get("more", ())))
        for request in requests:
            self.h2.send_data(stream_id, message(request))
        self.exchange()
        return stream_id

    def responses(self, stream_id: int, kind: Any) -> list[Any]:
        """Return the messages received on a stream, parsed as `kind`."""
        body = self.body(stream_id)
        found = []
        while body:
            size = 5 + int.from_bytes(body[1:5], "big")
            found.append(kind.FromString(body[5:size]))
            body = body[size:]
        return found

    async def run_loop(self, times: int = 5) -> None:
        """Let the loop run, and exchange data after each iteration."""
        for _ in range(times):
            await asyncio.sleep(0)
            self.exchange()


def message(request: Any) -> bytes:
    """Return a request with gRPC's prefix: a flag for compression, and the length."""
    raw = request if isinstance(request, bytes) else request.SerializeToString()
    return b"\0" + len(raw).to_bytes(4, "big") + raw
