"""A server for tests, which can simulate failures: see `FaultyServer`."""

from __future__ import annotations

import contextlib
import secrets
import shutil
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Final, NoReturn, Self

from coord import Client, connect
from coord._core.servings import test_servers
from coord._system.local_sockets import temporary_directory
from coord._wire import methods, rpc_pb2
from coord._wire.statuses import AUTH_FAILED, INVALID_AUTH_TOKEN, UNAVAILABLE, Refused, Status
from coord.errors import UsageError
from coord.server.run.embedded import EmbeddedServer
from coord.server.state.validation import readonly_ranges
from coord.server.transport.handler_table import Context, Route, Table
from coord.testing.proxy import Link, Proxy


class FaultyServer:
    """An in-process server behind a proxy that can simulate network failures, used as a context manager.

    Its data lives in a temporary directory that `close` deletes. The data and the URL survive a restart.

    Args:
        user: Name of the user that clients must log in with, None for a server without authentication.
        password: Password of the user.
        settings: Fields of `coord.server.config.server_config.ServerConfig`.

    Raises:
        UsageError: If a setting is invalid.

    Example:
        >>> with FaultyServer() as server, connect(server.url) as client:
        ...     held = client.lock("stock", ttl=2).acquire()
        ...     server.expire(held.lease)
        ...     held.lost.wait(5)
        True
    """

    def __init__(self, *, user: str | None = None, password: str = "", **settings: Any) -> None:
        self._directory = Path(temporary_directory("coord-test-"))
        self._credentials: tuple[str | None, str | None] = (None, None)
        self._authentication: _Authentication | None = None
        if user is not None:
            self._credentials = (user, password)
            self._authentication = _Authentication(user, password)
        self._replies = _Replies()

        # The socket of the server stays the same after a restart. Clients connect to the proxy.
        server_url = f"unix://{self._directory}/behind"
        urls = {"listen_client_urls": (server_url,), "advertise_client_urls": (self.url,)}
        self._server = EmbeddedServer(self._directory / "data", customize_table=self._customize, **{**urls, **settings})

        self._proxy: Proxy | None = None
        self._direct: Client | None = None

    @property
    def url(self) -> str:
        """The URL for clients."""
        return f"unix://{self._directory}/s"

    def _customize(self, table: Table) -> None:
        self._replies.attach(table)
        if self._authentication is not None:
            self._authentication.attach(table)

    def start(self) -> Self:
        """Start the server and the proxy.

        Raises:
            LocalServerError: If the server could not start.
        """
        self._server.start()
        self._proxy = Proxy(f"{self._directory}/s", f"{self._directory}/behind")
        self._proxy.start()
        test_servers.add(self.url)
        return self

    def close(self) -> None:
        """Stop the server and delete its data. May be called more than once."""
        if self._direct is not None:
            self._direct.close()
        if self._proxy is not None:  # closed first, because the server would otherwise wait for connected clients
            self._proxy.stop()
        self._server.stop()
        test_servers.discard(self.url)
        shutil.rmtree(self._directory, ignore_errors=True)

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @property
    def direct(self) -> Client:
        """A client that does not use the proxy, so that the simulated network failures do not affect it."""
        if self._direct is None:
            user, password = self._credentials
            self._direct = connect(f"unix://{self._directory}/behind", user=user, password=password)
        return self._direct

    def expire(self, lease: int) -> None:
        """Expire a lease as if it had not been renewed. Its keys are deleted.

        Its holder detects this at the next renewal, within half the TTL.

        Raises:
            RequestRefused: If the lease does not exist.
        """
        self.direct.lease.revoke(lease)

    def compact(self, revision: int | None = None) -> int:
        """Compact the history up to `revision`, by default the current one, and return the revision.

        Raises:
            RequestRefused: If the revision has already been compacted or does not exist yet.
        """
        if revision is None:
            revision = self.direct.range("\0").header.revision  # any read reports the current revision
        self.direct.compact(revision)
        return revision

    def drop_token(self) -> None:
        """Invalidate all tokens, as after a restart of etcd or when tokens expire.

        Clients log in again automatically.

        Raises:
            UsageError: If the server was created without `user`.
        """
        if self._authentication is None:
            raise UsageError("this server has no authentication; create it with FaultyServer(user=…, password=…)")
        self._authentication.drop()

    def restart(self) -> None:
        """Stop the server and start it again with its data. All connections are closed.

        Raises:
            LocalServerError: If the server could not start.
        """
        self._server.stop()
        self._server.start()

    @contextlib.contextmanager
    def partition(self) -> Iterator[None]:
        """Block all traffic during the ``with`` block. Buffered data is delivered afterwards."""
        with self._with_link(Link.DOWN):
            yield

    def lose_reply(self) -> None:
        """Apply the next write from any client, but drop its response.

        The client gets a connection error immediately and cannot know whether the write took effect.
        """
        self._replies.lose_next()

    @contextlib.contextmanager
    def lose_replies(self) -> Iterator[None]:
        """Apply requests during the ``with`` block, but drop all responses. Then close all connections.

        A client cannot connect during the block, so send a request just before it, or use `lose_reply`.
        """
        try:
            with self._with_link(Link.NO_REPLIES):
                yield
        finally:
            self._started_proxy().break_connections()

    @contextlib.contextmanager
    def freeze(self) -> Iterator[None]:
        """Suspend the server during the ``with`` block, like a process that was stopped with SIGSTOP.

        As after any suspension of more than a second, the server extends its leases by the time it was suspended.

        Raises:
            LocalServerError: If the server is not running.
        """
        frozen = threading.Event()
        thaw = threading.Event()

        def suspend() -> None:
            frozen.set()
            thaw.wait()

        # A callback that blocks the server's event loop stops its requests and its timers.
        self._server.loop.call_soon_threadsafe(suspend)
        frozen.wait()
        try:
            yield
        finally:
            thaw.set()

    @contextlib.contextmanager
    def _with_link(self, link: Link) -> Iterator[None]:
        self._started_proxy().set_link(link)
        try:
            yield
        finally:
            self._started_proxy().set_link(Link.UP)

    def _started_proxy(self) -> Proxy:
        if self._proxy is None:
            raise RuntimeError("the server was not started")
        return self._proxy


class _Authentication:
    """Authentication of a single user, whose tokens can be invalidated.

    Permissions are not checked. This class is for testing clients that must authenticate and later reauthenticate.
    """

    def __init__(self, user: str, password: str) -> None:
        self._credentials = (user, password)
        self._valid: set[str] = set()

    def attach(self, table: Table) -> None:
        """Require a token for all etcd methods. Health checks are exempt."""
        table.routes[methods.AUTHENTICATE.path] = Route(methods.AUTHENTICATE, self._authenticate, needs_leader=False)
        table.authorizer = self

    def drop(self) -> None:
        """Invalidate all tokens."""
        self._valid = set()

    def authorize(self, ctx: Context, route: Route, request: Any) -> None:
        """Check the token of a call, see `coord.server.transport.handler_table.Authorizer`.

        Raises:
            Refused: If the token is missing or invalid.
        """
        if route.method.path.startswith("/etcdserverpb.") and route.method is not methods.AUTHENTICATE:
            token = ctx.metadata.get("token")
            if token not in self._valid:
                raise Refused(INVALID_AUTH_TOKEN)

    def _authenticate(self, ctx: Context, request: rpc_pb2.AuthenticateRequest) -> rpc_pb2.AuthenticateResponse:
        if (request.name, request.password) != self._credentials:
            raise Refused(AUTH_FAILED)
        token = secrets.token_hex(8)
        self._valid.add(token)
        return rpc_pb2.AuthenticateResponse(token=token)


_WRITES: Final = (methods.KV_PUT, methods.KV_DELETE_RANGE, methods.KV_TXN)
_CONNECTION_LOST: Final = Status(UNAVAILABLE, "Socket closed")
"""The status that gRPC reports if a connection is closed before the response."""


class _Replies:
    """Drops the response to a write on demand."""

    def __init__(self) -> None:
        self._lose_next = False

    def attach(self, table: Table) -> None:
        """Wrap the handlers of all writes."""
        for method in _WRITES:
            route = table.routes[method.path]
            route.handler = partial(self._respond, route.handler)

    def lose_next(self) -> None:
        """Drop the response to the next write."""
        self._lose_next = True

    def _respond(self, handler: Callable[..., Any], ctx: Context, request: Any) -> Any:
        """Call the handler of a write, and replace its response with an error if one is to be lost."""
        response = handler(ctx, request)
        if not self._lose_next:
            return response
        if isinstance(request, rpc_pb2.TxnRequest) and readonly_ranges(request) is not None:
            return response  # it only reads

        self._lose_next = False
        return response.map(_connection_lost)


def _connection_lost(_response: object) -> NoReturn:
    raise Refused(_CONNECTION_LOST)
