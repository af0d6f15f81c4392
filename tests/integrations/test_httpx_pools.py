"""The httpx transport keeps its connections to many instances, and closes those to instances that have left."""

import asyncio
import threading
from contextlib import ExitStack, contextmanager
from functools import partial

import httpx
import httpx2
import pytest
from anyio.from_thread import start_blocking_portal

from coord.integrations import _httpx_pools
from coord.integrations.httpx import async_transport, transport
from tests.support.waiting import until

pytestmark = pytest.mark.slow  # they start many servers

URL = "http://orders.coord.internal/"


class Fleet:
    """Servers that count their connections. The body of "/slow" is sent only after `go_on` is set."""

    def __init__(self, portal):
        self._portal = portal
        self.opened = 0
        self.open = 0
        self.called = set()
        self.go_on = threading.Event()

    @contextmanager
    def instance(self):
        server = self._portal.call(asyncio.start_server, self._serve, "127.0.0.1", 0)
        try:
            yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        finally:
            self._portal.call(server.close)

    async def _serve(self, reader, writer):
        self.opened += 1
        self.open += 1
        try:
            while True:
                request = await reader.readuntil(b"\r\n\r\n")
                self.called.add(writer.get_extra_info("sockname"))
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n")
                if b"/slow" in request:
                    await asyncio.to_thread(self.go_on.wait, 60)
                writer.write(b"ok")
        except asyncio.IncompleteReadError, ConnectionError:
            pass
        finally:
            self.open -= 1
            writer.close()


@pytest.fixture
def portal():
    with start_blocking_portal() as portal:
        yield portal


@pytest.fixture
def fleet(portal, coord_client):
    """Thirty instances of the service "orders", whose registrations are in `fleet.registrations`."""
    fleet = Fleet(portal)
    with ExitStack() as stack:
        addresses = [stack.enter_context(fleet.instance()) for _ in range(30)]
        fleet.registrations = [stack.enter_context(coord_client.register("orders", address)) for address in addresses]
        yield fleet
        fleet.go_on.set()
        until(lambda: not fleet.open, "the client has closed its connections")


@pytest.fixture(params=["httpx", "httpx2", "asyncio"])
def get(request, portal, fleet):
    """Sends a request with each kind of client."""
    if request.param == "asyncio":
        client = httpx.AsyncClient(mounts={"all://*.coord.internal": async_transport()})
        yield partial(portal.call, client.get, URL)
        portal.call(client.aclose)
    else:
        library = httpx if request.param == "httpx" else httpx2
        with library.Client(mounts={"all://*.coord.internal": transport()}) as client:
            yield partial(client.get, URL)


def test_each_instance_needs_one_connection(fleet, get):
    for _ in range(90):
        assert get().text == "ok"

    assert len(fleet.called) == 30
    assert fleet.opened < 45  # on a loaded machine, a few may be idle for too long


def test_the_connections_to_departed_instances_are_closed(fleet, get):
    for _ in range(30):
        get()
    assert fleet.open > 20

    for registration in fleet.registrations[1:]:
        registration.close()

    until(lambda: get().is_success and fleet.open == 1, "only the connection to the last instance is left")


class Wrapper(httpx.BaseTransport):
    """Returns a response of its own with the same stream, as a transport that caches or traces does."""

    def __init__(self):
        self._inner = transport()
        self.close = self._inner.close

    def handle_request(self, request):
        response = self._inner.handle_request(request)
        return httpx.Response(response.status_code, headers=response.headers, stream=response.stream)


@pytest.mark.parametrize("make_transport", [transport, Wrapper])
def test_a_pool_is_not_closed_under_a_streamed_response(fleet, monkeypatch, make_transport):
    monkeypatch.setattr(_httpx_pools, "KEEPALIVE_SECONDS", 0)
    monkeypatch.setattr("coord.integrations.httpx._SWEEP_SECONDS", 0)

    client = httpx.Client(mounts={"all://*.coord.internal": make_transport()})
    with client, client.stream("GET", URL + "slow") as response:
        client.get(URL)
        fleet.go_on.set()
        assert response.read() == b"ok"


def test_explicit_limits_apply_to_all_instances_together(fleet):
    limited = transport(limits=httpx.Limits(max_connections=3))

    with httpx.Client(mounts={"all://*.coord.internal": limited}) as client:
        for _ in range(30):
            client.get(URL)
        until(lambda: fleet.open <= 3, "the other connections are closed")
