"""aiohttp with three uvicorn instances."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import aiohttp
import pytest
from anyio.from_thread import start_blocking_portal

import coord
from coord.integrations.aiohttp import middleware
from tests.e2e.integrations.shop import SITUATIONS, URL, WEB, Call, Shop


@pytest.fixture(scope="module")
def shop() -> Iterator[Shop]:
    with Shop(WEB) as shop:
        yield shop


@asynccontextmanager
async def connected(endpoint: str) -> AsyncIterator[aiohttp.ClientSession]:
    async with (
        coord.aio.connect(endpoint) as client,
        aiohttp.ClientSession(middlewares=[middleware()], raise_for_status=True) as http,
    ):
        with coord.aio.use_as_default(client):
            yield http


async def send(http: aiohttp.ClientSession, method: str) -> int:
    async with http.request(method, URL) as response:
        return int(await response.text())


@pytest.fixture
def call(shop: Shop) -> Iterator[Call]:
    endpoint = shop.server.endpoint
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(connected(endpoint)) as http:
        yield lambda method: portal.call(send, http, method)


test_works, test_server_restarted, test_clean_shutdown, test_holder_killed = SITUATIONS
