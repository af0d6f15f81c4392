"""The gRPC proxy: serves etcd's v3 API by calling a member.

Watches go through `watches`, and serializable reads through `cache`. All other calls are forwarded unchanged. The proxy
does no authentication itself: it forwards the client's token, and state is shared only between clients with the same
token.
"""

from __future__ import annotations

import json
import math
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from functools import partial
from typing import Any

from coord._wire import methods, statuses
from coord._wire.methods import METHODS, Kind, Method
from coord.server.config.server_config import GRPC_OVERHEAD_BYTES
from coord.server.config.urls import Url
from coord.server.proxy.cache import ReadCache
from coord.server.proxy.members import VIA_KEY, Members, Metadata, refuse_loop
from coord.server.proxy.namespace import add_prefix, remove_prefix
from coord.server.proxy.watches import Watches
from coord.server.runtime.logs import logger
from coord.server.runtime.pending import pending_for
from coord.server.transport.certificates import Certificates
from coord.server.transport.grpc_server import GrpcServer
from coord.server.transport.handler_table import CallStream, Context, Route, Table
from coord.server.transport.health import Health
from coord.server.transport.http2.keepalive import KeepalivePolicy
from coord.server.transport.web import Access, Page, PageMaker, Query, web_handler

_log = logger(__name__)

_STOP_GRACE_S = 5.0
_FORWARDED_METADATA = ("token", "authorization", "hasleader", VIA_KEY)
_WITHOUT_NAMESPACE = ("/etcdserverpb.Auth/", "/etcdserverpb.Cluster/", "/etcdserverpb.Maintenance/")


class GrpcProxy:
    """A gRPC proxy. Must be created, started and stopped on the same event loop."""

    def __init__(
        self,
        members: Members,
        certificates: Certificates,
        *,
        namespace: bytes,
        cache_ttl_s: float,
        request_bytes_max: int,
        advertised: Url | None,
    ) -> None:
        """Create the proxy.

        Args:
            members: The upstream members.
            certificates: TLS for clients.
            namespace: Prefix for all keys.
            cache_ttl_s: How long the response to a serializable read is cached.
            request_bytes_max: Maximum size of a request.
            advertised: Replaces the client URLs in member lists.
        """
        self._members = members
        self._certificates = certificates
        self._namespace = namespace
        self._advertised = advertised
        self._cache = ReadCache(cache_ttl_s)
        self._watches = Watches(partial(self._open_stream, methods.WATCH))
        self._health = Health()

        routes = [*map(self._route, (*METHODS.values(), methods.TIMES)), *self._health.routes()]
        # The members log slow calls. Here, every wait for a lock would count as slow.
        self._table = Table(routes, slow_seconds=math.inf)

        pages: dict[str, PageMaker] = {"/health": self._cluster_health, "/proxy/health": self._own_health}
        self._server = GrpcServer(
            self._table,
            receive_bytes_max=request_bytes_max + GRPC_OVERHEAD_BYTES,
            keepalive=KeepalivePolicy(),
            http=web_handler(Access(hosts=(), origins=(), own_names=()), pages.get),
        )

    async def start(self, url: Url) -> None:
        """Serve clients.

        Raises:
            ListenError: The address cannot be bound.
            CertificateFileError: A certificate or key file cannot be used.
        """
        url = self._server.listen(url, self._certificates)
        await self._server.start()
        self._health.set_serving(True)
        _log.info("started gRPC proxy", address=url.grpc_address)

    async def stop(self) -> None:
        """Close all streams, and wait briefly for other calls to finish."""
        self._health.set_serving(False)
        self._table.serving = False
        self._table.end_streams(statuses.STOPPED)
        await self._server.stop(_STOP_GRACE_S)

    def _route(self, method: Method) -> Route:
        if method is methods.WATCH:
            return Route(method, self._watch)
        if method.kind is Kind.UNARY:
            # Must be cancellable, or a client that stopped waiting for a lock would still acquire it.
            return Route(method, lambda ctx, request: pending_for(self._unary(method, ctx, request), cancellable=True))
        return Route(method, partial(self._stream, method))

    def _prefix(self, method: Method) -> bytes:
        return b"" if method.path.startswith(_WITHOUT_NAMESPACE) else self._namespace

    async def _unary(self, method: Method, ctx: Context, request: Any) -> bytes:
        """Serve a call from the cache or forward it, and return the encoded response."""
        add_prefix(self._prefix(method), request)
        forward = partial(self._forward, method, ctx, request)
        if method is methods.KV_RANGE and request.serializable:
            return await self._cache.read(_caller(ctx), request, forward)

        try:
            return await forward()
        finally:
            self._cache.invalidate(method, request)  # a failed write may still have been applied

    async def _forward(self, method: Method, ctx: Context, request: Any) -> bytes:
        """Call a member, and return the encoded response as the client should see it."""
        response = await self._members.call(method, request, _caller(ctx), ctx.remaining)
        remove_prefix(self._prefix(method), response)

        if method is methods.MEMBER_LIST and self._advertised is not None:
            for member in response.members:
                member.clientURLs[:] = [str(self._advertised)]
        return bytes(response.SerializeToString())

    async def _watch(self, ctx: Context, stream: CallStream) -> None:
        await self._watches.serve(stream, _caller(ctx))

    async def _stream(self, method: Method, ctx: Context, stream: CallStream) -> None:
        async with aclosing(self._open_stream(method, stream.receive, _caller(ctx))) as responses:
            async for response in responses:
                await stream.send(response)

    async def _open_stream(
        self, method: Method, receive: Callable[[], Awaitable[Any]], caller: Metadata
    ) -> AsyncGenerator[Any]:
        """Yield the responses of a stream to a member, translating the keys in both directions."""

        async def next_request() -> Any:
            request = await receive()
            if request is not None:
                add_prefix(self._prefix(method), request)
            return request

        async with aclosing(self._members.stream(method, next_request, caller)) as responses:
            async for response in responses:
                remove_prefix(self._prefix(method), response)
                yield response

    async def _cluster_health(self, query: Query) -> Page:
        return _health_page("" if self._members.healthy else "no member is healthy")

    async def _own_health(self, query: Query) -> Page:
        return _health_page("")


def _caller(ctx: Context) -> Metadata:
    """Return the client metadata to forward to a member.

    Raises:
        Refused: The client is this proxy.
    """
    metadata = ctx.metadata
    refuse_loop(metadata.get(VIA_KEY, ""))
    return tuple((key, metadata[key]) for key in _FORWARDED_METADATA if key in metadata)


def _health_page(problem: str) -> Page:
    """Return the response to a health check. `problem` is empty if there is none."""
    if problem:
        status = 503
        health = "false"
    else:
        status = 200
        health = "true"
    text = json.dumps({"health": health, "reason": problem}, separators=(",", ":"))
    return status, "application/json", text
