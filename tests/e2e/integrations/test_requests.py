"""requests with three uvicorn instances."""

from collections.abc import Iterator

import pytest
import requests

import coord
from coord.integrations.requests import Adapter
from tests.e2e.integrations.shop import SITUATIONS, URL, WEB, Call, Shop


@pytest.fixture(scope="module")
def shop() -> Iterator[Shop]:
    with Shop(WEB) as shop:
        yield shop


@pytest.fixture
def call(shop: Shop) -> Iterator[Call]:
    with coord.use_as_default(shop.client), requests.Session() as http:
        http.mount("http://", Adapter())
        yield lambda method: http.request(method, URL, timeout=30).json()


test_works, test_server_restarted, test_clean_shutdown, test_holder_killed = SITUATIONS
