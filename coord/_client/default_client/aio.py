"""The default client of each event loop, which the functions of `coord.aio` use."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager

from coord._client.client import AsyncClient
from coord._client.default_client import blocking
from coord._client.default_client.proxy import AsyncDefaultClient
from coord._client.default_client.settings import (
    DefaultOverride,
    loop_clients,
    merged,
    newest_override,
    overrides,
    overriding_client,
    temporary_servers,
)
from coord._core.misuse import async_context_manager
from coord._core.shutdown import ExitStage, at_exit

connect = AsyncClient
"""Create a client: ``async with coord.aio.connect() as client``."""


def _running_loop() -> asyncio.AbstractEventLoop:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        text = "coord.aio needs a running event loop; call this in a coroutine"
        raise RuntimeError(text) from None


def default_client() -> AsyncClient:
    """Return the client that the functions of `coord.aio` use in the running event loop.

    This is the client passed to `use_as_default`. If there is none for this loop, one is created on first use. Its
    settings come from the client most recently passed to any `use_as_default`, then from `coord.configure`, then from
    the environment.

    Close the client before the loop exits to release its locks and leases immediately. Otherwise they are released at
    interpreter exit, or when another loop's default client is created. If you close neither the loop nor the client,
    the client and its threads remain until the process exits.

    Raises:
        RuntimeError: If no event loop is running.
        NotConfigured: If no endpoint is given and the local server is not allowed.
        ForkedError: If the client would connect to a server that is embedded in the parent process.
    """
    loop = _running_loop()
    client: AsyncClient | None = overriding_client(loop)
    if client is not None:
        return client

    # A loop has one client for each override whose settings it has used, and one (under None) for `configure`.
    override = newest_override()
    client = loop_clients.get(loop, {}).get(override)
    if client is None or client.closed:
        discard_ended_loops()
        client = AsyncClient(**blocking.shared_settings())
        loop_clients.setdefault(loop, {})[override] = client
    return client


def discard_ended_loops() -> None:
    """Discard the clients of closed loops. Each references its loop, so they would never be garbage-collected.

    Their leases are revoked, unless a guard or an opened registration is still in use.
    """
    for loop in list(loop_clients):
        if loop.is_closed():
            for client in loop_clients.pop(loop, {}).values():  # another thread may have done so at the same time
                client._core.closed = True  # suppresses the unclosed-client warning

                # The garbage collector could finalize a socket before its pool, which also warns.
                client._connection.close_if_loop_ended()


def _mark_closed_at_exit() -> None:
    """Mark the default clients of closed loops as closed, because applications are not expected to close them.

    This suppresses the warning about an unclosed client.
    """
    # The clients stay referenced: the garbage collector could finalize their sockets first, which also warns.
    for loop in list(loop_clients):
        if loop.is_closed():
            for client in list(loop_clients.get(loop, {}).values()):
                client._core.closed = True


at_exit(ExitStage.CLOSE_CLIENTS, _mark_closed_at_exit)


def use_as_default(client: AsyncClient) -> AbstractContextManager[AsyncClient]:
    """Make `client` the default for the `coord.aio` functions in the running event loop.

    See `coord.use_as_default`. Blocking code, other event loops and child processes get separate clients with the same
    settings.

    Raises:
        RuntimeError: If no event loop is running.
    """
    override = DefaultOverride(client, _running_loop(), blocking.publish)

    # End the overrides of closed loops, or an application that creates many loops would leak their clients.
    for older in overrides.copy():
        if older.loop is not None and older.loop.is_closed() and older.blocking_client is None:
            older.__exit__()
    return override


@async_context_manager
async def connect_as_default(url: str | None = None, *, namespace: str | None = None) -> AsyncIterator[AsyncClient]:
    """Create a client and make it the default for the duration of a ``with`` block, such as an application's lifespan.

    Unlike `connect`, this takes all other settings from `configure` or the current default client.

    Raises:
        UsageError: If a default client for another server or namespace is already in use.
        NotConfigured: If no endpoint is configured and the local server is not allowed.
    """
    async with AsyncClient(**merged(blocking.shared_settings(), url=url, namespace=namespace)) as client:
        blocking.check_replaceable(client)
        with use_as_default(client):
            yield client


default = AsyncDefaultClient(default_client)


class _BoundOnFirstUse:
    """Like `coord._client.default_client.blocking._BoundOnFirstUse`, but rebound in each event loop."""

    _bound: tuple[asyncio.AbstractEventLoop, AsyncClient] | None = None

    def __call__(self) -> AsyncClient:
        if overrides or temporary_servers:  # the object can outlive a test's or a lifespan's client
            return default_client()

        loop = _running_loop()
        if self._bound is not None:
            bound_loop, client = self._bound
            if bound_loop is loop:
                return client

        client = default_client()
        self._bound = (loop, client)  # one attribute, because loops in other threads may use the same object
        return client


def default_or_later() -> AsyncClient | AsyncDefaultClient:
    """Return the default client or, if there is none yet, a proxy that resolves it on first use."""
    loop = asyncio._get_running_loop()
    if loop is not None:
        # A running loop does not mean that the settings are known: uvicorn imports the application in it.
        # The key None selects the client that has the settings of `configure`.
        client = loop_clients.get(loop, {}).get(None)
        if overrides or (client and not client.closed):
            return default_client()
    return AsyncDefaultClient(_BoundOnFirstUse())
