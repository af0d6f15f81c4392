"""`route()` chooses the instance for a request, with each of the HTTP libraries.

`worker(name)` registers a server that responds with its name and the request's body. While its `refusals` is positive,
it responds with status 421 instead. `post(headers)` sends "!" to the service, and returns the response's text.
"""

import socket
import threading
from contextlib import ExitStack, asynccontextmanager, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import aiohttp
import httpx
import pytest
import requests
from anyio.from_thread import start_blocking_portal

import coord
from coord.integrations.aiohttp import middleware
from coord.integrations.httpx import async_transport, route, transport
from coord.integrations.requests import Adapter
from tests.support.waiting import until

URL = "http://llm.coord.internal/"


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1

    def handle(self):
        self.server.connections.add(self)
        try:
            super().handle()
        finally:
            self.server.connections.remove(self)

    def do_POST(self):
        body = self.server.name.encode() + self.rfile.read(int(self.headers["Content-Length"]))
        body += b"".join(name.encode() for name in self.headers if "coord" in name.lower())
        self.server.refusals -= 1
        if self.server.refusals >= 0:
            self.server.on_refusal()
        self.send_response(421 if self.server.refusals >= 0 else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture
def worker(coord_client):
    def start(name, **options):
        server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        server.name, server.refusals, server.on_refusal, server.connections = name, 0, lambda: None, set()
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        stack.callback(server.shutdown)
        server.registration = coord_client.register("llm", f"127.0.0.1:{server.server_port}", id=name, **options).open()
        return server

    with ExitStack() as stack:
        yield start


@pytest.fixture
def dead(coord_client):
    """Registers an instance that refuses connections."""

    def register(name, **options):
        with socket.socket() as unused:
            unused.bind(("127.0.0.1", 0))
            coord_client.register("llm", f"127.0.0.1:{unused.getsockname()[1]}", id=name, **options).open()

    return register


@contextmanager
def with_httpx(**options):
    with httpx.Client(transport=transport(**options)) as http:
        yield lambda headers: http.post(URL, headers=headers, content=b"!").text


@contextmanager
def with_requests(**options):
    with requests.Session() as http:
        http.trust_env = False
        http.mount("http://", Adapter(**options))
        yield lambda headers: http.post(URL, headers=headers, data=b"!").content.decode()


@contextmanager
def on_loop(make_session, send):
    @asynccontextmanager
    async def connect():
        async with coord.aio.default_client(), make_session() as http:
            yield http

    with start_blocking_portal() as portal, portal.wrap_async_context_manager(connect()) as http:
        yield lambda headers: portal.call(send, http, headers)


def with_async_httpx(**options):
    async def send(http, headers):
        return (await http.post(URL, headers=headers, content=b"!")).text

    return on_loop(lambda: httpx.AsyncClient(transport=async_transport(**options)), send)


def with_aiohttp(**options):
    async def send(http, headers):
        async with http.post(URL, headers=headers, data=b"!") as response:
            return await response.text()

    return on_loop(lambda: aiohttp.ClientSession(middlewares=[middleware(**options)]), send)


@pytest.fixture(params=[with_httpx, with_async_httpx, with_requests, with_aiohttp])
def session(request):
    return request.param


def test_a_request_gets_what_pick_would_choose(coord_client, worker, session):
    """The text would also show the header, if the instance had received it."""
    for name, zone, version in ("ax1", "bx1", "cx2", "dy1"):
        worker(name, zone=zone, metadata={"v": version})

    tags = {"v": {"1": 2, "2": 1}}
    with session(zone="x") as post, coord_client.discover("llm", zone="x") as view:
        texts = [post(route(key, tags=tags)) for key in range(20)]
        assert texts == [view.pick(key, tags=tags).id + "!" for key in range(20)]
        assert set(texts) == {"a!", "b!", "c!"}

        [(name, value)] = route(tags={"v": "1"}).items()
        with pytest.raises(coord.UsageError, match="do not forward it"):
            post({name: value.replace('"1"', '"2"')})


@pytest.mark.usefixtures("gc_paused")
def test_retries_reach_the_one_instance_that_works_and_leave_no_connection_open(worker, dead, session):
    """A view ejects only two of these four, and the failed ones are in the caller's zone."""
    working = worker("a", metadata={"v": "1"})
    worker("b", metadata={"v": "2"})
    for name in "cd":
        dead(name, zone="x", metadata={"v": "1"})

    with session(zone="x") as post:
        assert {post(route(key, tags={"v": "1"})) for key in (None, 1, 2, 3)} == {"a!"}
    until(lambda: not working.connections, "the connection is closed")


def test_a_misdirected_request_follows_its_shard(worker, session):
    first = worker("a", shards=1)
    with session() as post:
        assert post(route(shard="acme")) == "a!"
        worker("b", shards=1)

        first.refusals = 1000
        first.on_refusal = lambda: first.registration.update(weight=0)
        assert post(route(shard="acme")) == "b!"


def test_the_same_owner_is_tried_again_until_the_time_is_up(worker):
    only = worker("a", shards=1)
    with with_httpx() as post:
        only.refusals = 1
        assert post(route(shard="acme")) == "a!"

        only.refusals = 1000
        with pytest.raises(coord.NoInstances, match="owns the shard"):
            post(route(shard="acme", wait=0.1))
        assert post(route()) == "a!"  # without a shard, status 421 is an ordinary response


def test_a_redirect_to_another_host_could_not_read_the_key():
    assert not any(form in str(route("secret")) + str(route(shard="secret")) for form in ("secret", b"secret".hex()))


@pytest.mark.parametrize("make", [transport, async_transport, Adapter, middleware])
@pytest.mark.parametrize("options", [{"zones": "a"}, {"balance": "fastest"}, {"cache_file": "instances.json"}])
def test_invalid_options_are_refused_immediately(make, options):
    with pytest.raises((coord.UsageError, TypeError), match=next(iter(options))):
        make(**options)
