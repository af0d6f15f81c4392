"""A server that uses `loop.add_signal_handler` gets one SIGTERM under `serving()`, as it does without coord.

These tests fail if a new version of Python or uvloop installs a handler that coord does not recognize.
"""

import signal
import sys
from contextlib import closing
from http.client import HTTPConnection

import pytest

import coord
from tests.e2e.support.subprocesses import python
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE, until

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(sys.platform == "win32", reason="event loops handle no signals on Windows"),
]

AIOHTTP = """
import asyncio, importlib, sys
import coord
from aiohttp import web

endpoint, namespace, library = sys.argv[1:]
coord.configure(endpoint, namespace=namespace, timeout=20)

async def register(app):
    async with coord.aio.serving("orders", drain=0), coord.aio.serving("bills", drain=0):
        print("started", flush=True)
        yield
    print("cleaned up", flush=True)

async def answer_slowly(request):
    print("working", flush=True)
    while not await coord.aio.default_client().get("may-answer"):
        await asyncio.sleep(0.01)
    return web.Response(text="done")

app = web.Application()
app.router.add_get("/", answer_slowly)
app.cleanup_ctx.append(register)
web.run_app(app, host="127.0.0.1", port=0, loop=importlib.import_module(library).new_event_loop())
"""


@pytest.mark.parametrize("library", ["asyncio", "uvloop"])
def test_aiohttp_finishes_its_request_and_its_cleanup(server: ServerProcess, prefix: bytes, library: str) -> None:
    """The request lasts until both services have deregistered, which is when coord would repeat the signal."""
    namespace = f"{prefix.decode()}{library}/"
    with (
        coord.connect(server.endpoint, namespace=namespace, timeout=PATIENCE) as client,
        python(AIOHTTP, server.endpoint, namespace, library) as process,
    ):

        def instances() -> list[coord.Instance]:
            return [*client.instances("orders"), *client.instances("bills")]

        process.wait_for("started")
        until(lambda: len(instances()) == 2, "both services are registered")

        with closing(HTTPConnection(instances()[0].address, timeout=PATIENCE)) as connection:
            connection.request("GET", "/")
            process.wait_for("working")

            process.signal(signal.SIGTERM)
            until(lambda: not instances(), "both services are deregistered")

            client.put("may-answer", "yes")
            assert connection.getresponse().read() == b"done"

        assert process.wait_for_exit() == 0, process.text
        assert "cleaned up" in process.text
        assert "Traceback" not in process.text
