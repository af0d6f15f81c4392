"""gRPC's standard health service."""

import asyncio

from coord._wire import statuses
from coord._wire.health_pb2 import HealthCheckRequest, HealthCheckResponse
from coord._wire.methods import Kind, Method
from coord._wire.statuses import Refused, Status
from coord.server.transport.handler_table import CallStream, Context, Route

_UNKNOWN_SERVICE = HealthCheckResponse(status=HealthCheckResponse.SERVICE_UNKNOWN)
_CHECK = Method("/grpc.health.v1.Health/Check", HealthCheckRequest, HealthCheckResponse, Kind.UNARY)
_WATCH = Method("/grpc.health.v1.Health/Watch", HealthCheckRequest, HealthCheckResponse, Kind.SERVER_STREAM)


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
        if serving == self._serving:
            return

        self._serving = serving
        changed = self._changed
        self._changed = asyncio.Event()
        changed.set()

    def routes(self) -> list[Route]:
        """Return the routes."""
        return [
            Route(_CHECK, self._check, needs_leader=False, always_served=True),
            Route(_WATCH, self._watch, needs_leader=False, always_served=True),
        ]

    def _check(self, ctx: Context, request: HealthCheckRequest) -> HealthCheckResponse:
        if request.service:
            raise Refused(Status(statuses.NOT_FOUND, "unknown service"))
        return self._state()

    async def _watch(self, ctx: Context, stream: CallStream) -> None:
        request = await stream.receive()
        while True:
            changed = self._changed  # before sending, so that a change during the send is not missed
            response = _UNKNOWN_SERVICE if request.service else self._state()
            await stream.send(response)
            await changed.wait()

    def _state(self) -> HealthCheckResponse:
        status = HealthCheckResponse.SERVING if self._serving else HealthCheckResponse.NOT_SERVING
        return HealthCheckResponse(status=status)
