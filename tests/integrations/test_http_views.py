"""When an HTTP client opens, replaces and ends its view of a service.

All HTTP libraries share `Services` and `AsyncServices`, which these tests use directly where the library does not
matter. `attempts("orders")` is the first step of a request. Nothing listens at `ADDRESS`.
"""

import asyncio
import gc
import math
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any
from unittest.mock import Mock

import aiohttp
import grpc
import httpx
import pytest
import requests

import coord
from coord.errors import AuthenticationFailed, PermissionDenied, RequestRefused
from coord.integrations import _retry
from coord.integrations._retry import AsyncServices, Services
from coord.integrations.aiohttp import middleware
from coord.integrations.grpc import channel
from coord.integrations.httpx import transport
from coord.integrations.requests import Adapter
from coord.testing.server import FaultyServer
from coord.types import Access
from tests.support.waiting import PATIENCE, until

URL = "http://orders.coord.internal/"
ADDRESS = "127.0.0.1:1"


@pytest.fixture
def server(coord_server: FaultyServer) -> FaultyServer:
    """The server of the default clients, with one instance of "orders"."""
    coord_server.direct.register("orders", ADDRESS, ttl=60).open()
    return coord_server


@pytest.fixture
async def aio_client(server: FaultyServer) -> AsyncIterator[coord.aio.Client]:
    async with coord.aio.connect(server.url, timeout=PATIENCE) as client:
        with coord.aio.use_as_default(client):
            yield client


def following_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if "follow" in thread.name and "orders" in thread.name]


def following_tasks() -> list[asyncio.Task[Any]]:
    return [task for task in asyncio.all_tasks() if "follow" in task.get_name() and "orders" in task.get_name()]


# --- dropping an HTTP client


def call_with_requests() -> object:
    session = requests.Session()
    session.trust_env = False
    session.mount("http://", Adapter())
    with suppress(requests.ConnectionError):
        session.get(URL)
    return session


def call_with_httpx() -> object:
    http = httpx.Client(transport=transport(verify=False))
    with suppress(httpx.ConnectError):
        http.get(URL)
    return http


def call_with_grpc() -> object:
    orders = channel("orders")
    with suppress(grpc.RpcError):
        orders.unary_unary("/Orders/List")(b"", timeout=0.1)
    return orders


@pytest.mark.parametrize("call", [call_with_requests, call_with_httpx, call_with_grpc])
def test_a_dropped_client_leaves_no_thread(server: FaultyServer, call: Callable[[], object]) -> None:
    kept = call()
    gc.collect()
    (thread,) = following_threads()

    del kept
    until(lambda: gc.collect() >= 0 and not thread.is_alive(), "the view has ended")


@pytest.mark.asyncio_timeout(PATIENCE)
async def test_a_dropped_aiohttp_session_leaves_no_task(aio_client: coord.aio.Client) -> None:
    async with aiohttp.ClientSession(middlewares=[middleware()]) as session:
        with suppress(aiohttp.ClientConnectionError):
            await session.get(URL)
    (task,) = following_tasks()

    del session
    while not task.done():
        gc.collect()
        await asyncio.wait([task], timeout=0.05)


# --- replacing a view that has ended


def test_a_request_works_after_the_default_client_was_replaced(server: FaultyServer) -> None:
    services = Services()
    for _ in range(2):
        with coord.connect_as_default(server.url):
            assert services.attempts("orders").address == ADDRESS


async def test_an_asyncio_request_works_after_the_default_client_was_replaced(server: FaultyServer) -> None:
    services = AsyncServices()
    for _ in range(2):
        async with coord.aio.connect_as_default(server.url):
            assert (await services.attempts("orders")).address == ADDRESS
            await asyncio.sleep(0)  # stands for the HTTP request, during which the view's task starts


def test_a_request_fails_once_the_program_has_closed_its_default_client(server: FaultyServer) -> None:
    services = Services()
    with coord.default_client():
        services.attempts("orders")

    with pytest.raises(coord.ClosedError):
        services.attempts("orders")


async def test_an_asyncio_request_fails_once_the_program_has_closed_its_default_client(server: FaultyServer) -> None:
    services = AsyncServices()
    async with coord.aio.default_client():
        await services.attempts("orders")
        await asyncio.sleep(0)  # as above

    with pytest.raises(coord.ClosedError):
        await services.attempts("orders")


def test_a_request_works_after_the_default_client_was_closed_and_configured(server: FaultyServer) -> None:
    services = Services()
    with coord.default_client():
        services.attempts("orders")

    coord.configure(timeout=PATIENCE + 1)
    assert services.attempts("orders").address == ADDRESS


async def test_an_asyncio_request_works_after_the_default_client_was_closed_and_configured(
    server: FaultyServer,
) -> None:
    services = AsyncServices()
    async with coord.aio.default_client():
        await services.attempts("orders")
        await asyncio.sleep(0)  # as above

    coord.configure(timeout=PATIENCE + 1)
    assert (await services.attempts("orders")).address == ADDRESS
    await coord.aio.default_client().close()


# --- refusals


@pytest.fixture
def secured() -> Iterator[FaultyServer]:
    """A server with the users "root" and "app", whose password is "secret"."""
    with FaultyServer(bcrypt_cost=4) as server:
        for user in ("root", "app"):
            server.direct.auth.add_user(user, "secret")
            server.direct.auth.add_role(user)
            server.direct.auth.grant_role(user, user)
        server.direct.auth.grant("app", "", prefix=True, access=Access.READ)
        server.direct.auth.enable()
        yield server


@pytest.fixture
def root(secured: FaultyServer) -> Iterator[coord.Client]:
    """The administrator of `secured`, who has registered one instance of "orders"."""
    with (
        coord.connect(secured.url, user="root", password="secret", timeout=PATIENCE) as client,
        client.register("orders", ADDRESS, ttl=60),
    ):
        yield client


@contextmanager
def logged_in(server: FaultyServer) -> Iterator[None]:
    """Use a new client of "app" as the default."""
    client = coord.connect(server.url, user="app", password="secret", timeout=PATIENCE)
    with client, coord.use_as_default(client):
        yield


@asynccontextmanager
async def async_logged_in(server: FaultyServer, password: str) -> AsyncIterator[None]:
    async with coord.aio.connect(server.url, user="app", password=password, timeout=PATIENCE) as client:
        with coord.aio.use_as_default(client):
            yield


def is_refused(services: Services, kind: type[RequestRefused]) -> bool:
    try:
        services.attempts("orders")
    except kind:
        return True
    return False


def test_a_request_works_after_its_permission_was_restored(secured: FaultyServer, root: coord.Client) -> None:
    services = Services()
    with logged_in(secured):
        assert not is_refused(services, PermissionDenied)

        root.auth.revoke_role("app", "app")
        with secured.lose_replies():  # a permission is checked when a watch reconnects
            pass
        until(lambda: is_refused(services, PermissionDenied), "the view has ended")

        root.auth.grant_role("app", "app")
        assert not is_refused(services, PermissionDenied)


def test_only_a_new_client_logs_in_immediately_after_a_password_was_rejected(
    secured: FaultyServer, root: coord.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Once the password is right again, a request can fail only because it has not logged in."""
    monkeypatch.setattr(_retry, "LOGIN_PAUSE_SECONDS", math.inf)
    services = Services()

    with logged_in(secured):
        services.attempts("orders")

        root.auth.change_password("app", "changed")
        with secured.lose_replies():  # a password is checked when a watch reconnects
            pass
        until(lambda: is_refused(services, AuthenticationFailed), "the view has ended")

        root.auth.change_password("app", "secret")
        assert is_refused(services, AuthenticationFailed)

    with logged_in(secured):
        assert not is_refused(services, AuthenticationFailed)


async def test_a_new_client_whose_password_is_rejected_logs_in_again_after_a_pause(
    secured: FaultyServer, root: coord.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_retry, "LOGIN_PAUSE_SECONDS", math.inf)
    services = AsyncServices()

    async with async_logged_in(secured, password="secret"):
        await services.attempts("orders")
        await asyncio.sleep(0)  # lets the view's task start

    async with async_logged_in(secured, password="next"):
        with pytest.raises(AuthenticationFailed):
            await services.attempts("orders")

        await asyncio.to_thread(root.auth.change_password, "app", "next")
        with pytest.raises(AuthenticationFailed):
            await services.attempts("orders")

        monkeypatch.setattr(_retry, "LOGIN_PAUSE_SECONDS", 0)
        assert (await services.attempts("orders")).address == ADDRESS


# --- concurrent first requests


async def test_first_asyncio_requests_share_one_read(
    aio_client: coord.aio.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    discover = Mock(wraps=aio_client.discover)
    monkeypatch.setattr(aio_client, "discover", discover)
    services = AsyncServices()

    await asyncio.gather(*(services.attempts("orders") for _ in range(100)))

    assert discover.call_count == 1


async def test_a_cancelled_first_request_fails_no_other(aio_client: coord.aio.Client) -> None:
    services = AsyncServices()
    first = asyncio.create_task(services.attempts("orders"))
    second = asyncio.create_task(services.attempts("orders"))
    await asyncio.sleep(0)

    first.cancel()

    assert (await second).address == ADDRESS


async def test_no_view_opens_after_all_first_requests_were_cancelled(aio_client: coord.aio.Client) -> None:
    services = AsyncServices()
    first_requests = [asyncio.create_task(services.attempts("orders")) for _ in range(3)]
    await asyncio.sleep(0)

    for request in first_requests:
        request.cancel()
    await asyncio.wait(first_requests)
    await aio_client.instances("orders")  # gives a forgotten read the time to finish

    assert not following_tasks()
