"""httpx with three uvicorn instances.

`shop` runs the instances, which are registered as "orders" and respond with their process ID. `URL` names that service.
The four tests that all clients share are in shop.py.
"""

from collections.abc import Iterator

import httpx2
import pytest

import coord
from coord.integrations.httpx import async_transport, transport
from tests.e2e.integrations.shop import SITUATIONS, URL, WEB, Call, Shop


@pytest.fixture(scope="module")
def shop() -> Iterator[Shop]:
    with Shop(WEB) as shop:
        yield shop


@pytest.fixture
def call(shop: Shop) -> Iterator[Call]:
    with coord.use_as_default(shop.client), httpx2.Client(mounts={"all://*.coord.internal": transport()}) as http:
        yield lambda method: int(http.request(method, URL).raise_for_status().text)


async def test_asyncio(shop: Shop) -> None:
    """Three requests through the asyncio transport reach three different instances."""
    mounts = {"all://*.coord.internal": async_transport()}
    async with coord.aio.connect(shop.server.endpoint) as client, httpx2.AsyncClient(mounts=mounts) as http:
        with coord.aio.use_as_default(client):
            pids = {int((await http.get(URL)).text) for _ in shop.pids}

    assert pids == shop.pids


test_works, test_server_restarted, test_clean_shutdown, test_holder_killed = SITUATIONS
