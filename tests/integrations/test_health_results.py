"""Health checks that return what another library gave them, and checks whose event loop is blocked."""

import asyncio
import http.client
import subprocess
import sys
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import aiohttp
import httpx
import pytest
import requests
import urllib3

import coord
from coord.recipes.registry.health import failure_of
from tests.support.waiting import until


class StatusFromPath(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(int(self.path.strip("/")))
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture
def address():
    with ThreadingHTTPServer(("127.0.0.1", 0), StatusFromPath) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize(("status", "fails"), [(200, False), (304, False), (400, True), (503, True)])
async def test_a_response_fails_from_status_400(status, fails, address):
    url = f"http://{address}/{status}"
    responses = [await asyncio.to_thread(httpx.get, url, trust_env=False)]

    with requests.Session() as session, urllib3.PoolManager() as pool:
        session.trust_env = False
        responses += [session.get(url), pool.request("GET", url)]
    with closing(http.client.HTTPConnection(address)) as connection:
        connection.request("GET", f"/{status}")
        responses.append(connection.getresponse())
    async with aiohttp.ClientSession() as async_session:
        responses.append(await async_session.get(url))

    assert [bool(failure_of(response)) for response in responses] == [fails] * 5


@pytest.mark.parametrize("status", [0, 3])
def test_a_command_fails_unless_its_status_is_0(status):
    done = subprocess.run([sys.executable, "-S", "-c", f"raise SystemExit({status})"], check=False)
    assert bool(failure_of(done)) == bool(status)


def test_the_status_of_another_object_means_nothing():
    assert failure_of(SimpleNamespace(status=503, status_code=503, returncode=1)) is None


async def test_an_instance_is_unhealthy_while_its_event_loop_is_blocked(coord_client):
    def is_available():
        return coord_client.registered("orders")[0].available

    async def check():
        return True

    async with coord.aio.register("orders", "127.0.0.1:1", check=check, check_every=0.05):
        await asyncio.to_thread(until, is_available, "the check has passed")
        until(lambda: not is_available(), "the instance is unhealthy")  # blocks the loop
        await asyncio.to_thread(until, is_available, "it has recovered")

    def watchdogs():
        return [thread for thread in threading.enumerate() if thread.name.startswith("coord-watchdog 'orders'")]

    await asyncio.to_thread(until, lambda: not watchdogs(), "no thread is left")
