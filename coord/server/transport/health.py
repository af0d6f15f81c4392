"""gRPC's standard health service."""

import asyncio
from typing import Any

from coord._wire import rpc_pb2, statuses
from coord._wire.methods import Kind, Method
from coord._wire.statuses import Refused, Status
from coord.server.transport.handler_table import CallStream, Context, Row

# Encoded health service messages. The request has one string in field 1, like AuthUserGetRequest.
_SERVING = b"\x08\x01"
_NOT_SERVING = b"\x08\x02"
_SERVICE_UNKNOWN = b"\x08\x03"
_REQUEST = rpc_pb2.AuthUserGetRequest
_CHECK = Method("/grpc.health.v1.Health/Check", _REQUEST, None, Kind.UNARY)
_WATCH = Method("/grpc.health.v1.Health/Watch", _REQUEST, None, Kind.SERVER_STREAM)


class Health:
    """The ``grpc.health.v1.Health`` service, used by load balancers and probes.

    It reports the state of the whole server under the empty service name, as etcd does. A stopping server reports "not
    serving" before it rejects calls, so that load balancers can send them elsewhere.

    Source: grpc/health/v1/health.proto, grpc-go health/server.go.
    """

    def __init__(self) -> None:
        self._serving = False
        self._changed = asyncio.Event()

    @property
    def serving(self) -> bool:
        """Whether the server accepts calls."""
        return self._serving

    def set_serving(self, serving: bool) -> None:
        """Change the state and notify all watchers."""
        if serving != self._serving:
            self._serving = serving
            changed, self._changed = self._changed, asyncio.Event()
            changed.set()

    def rows(self) -> list[Row]:
        """Return the handler table rows."""
        return [
            Row(_CHECK, self._check, needs_leader=False, always_served=True),
            Row(_WATCH, self._watch, needs_leader=False, always_served=True),
        ]

    def _check(self, ctx: Context, request: Any) -> bytes:
        if request.name:
            raise Refused(Status(statuses.NOT_FOUND, "unknown service"))
        return self._state()

    async def _watch(self, ctx: Context, stream: CallStream) -> None:
        request = await stream.receive()
        while True:
            changed = self._changed
            await stream.send(_SERVICE_UNKNOWN if request.name else self._state())
            await changed.wait()

    def _state(self) -> bytes:
        return _SERVING if self._serving else _NOT_SERVING
