"""The service "orders": three instances that are called, killed and restarted."""

import signal
import threading
from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import Self

import coord
from tests.conftest import make_server
from tests.e2e.support.subprocesses import Subprocess, python
from tests.support.servers import Port
from tests.support.waiting import until

URL = "http://orders.coord.internal/"

WEB = """
import asyncio, os, signal, sys
import uvicorn
from fastapi import FastAPI
from coord.integrations.fastapi import Coord

app = FastAPI(lifespan=Coord("orders", drain=2).lifespan)  # a busy machine can stall a caller for a second
dying = []
signal.signal(signal.SIGUSR1, lambda *_: dying.append(True))

@app.api_route("/", methods=["GET", "POST"])
async def answer() -> int:
    await asyncio.sleep(0.05)
    if dying:
        os.kill(os.getpid(), signal.SIGKILL)
    return os.getpid()

# As the guide advises, the server keeps idle connections for longer than its clients. Otherwise a POST can fail.
uvicorn.run(app, port=int(sys.argv[1]), timeout_keep_alive=60)
"""

type Call = Callable[[str], int]
"""Sends a GET or POST request and returns the process ID of the instance that responded."""


class Shop:
    """Three instances, and the coord server where they are registered.

    Args:
        program: Serves on the given port and exits on SIGTERM. After SIGUSR1, it kills itself during a request.
    """

    def __init__(self, program: str) -> None:
        self._program = program
        self._stack = ExitStack()
        self._instances: dict[int, Subprocess] = {}

    def __enter__(self) -> Self:
        self.server = self._stack.enter_context(make_server("bundled")).start()
        self.client = self._stack.enter_context(coord.connect(self.server.endpoint, timeout=20))
        self._start(*(self._stack.enter_context(closing(Port())).number for _ in range(3)))
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    @property
    def pids(self) -> set[int]:
        """Process IDs of the running instances."""
        return {process.pid for process in self._instances.values() if process.running}

    def kill_one(self) -> None:
        """Kill an instance while it serves a request. No test can use all instances afterwards."""
        process = next(iter(self._instances.values()))
        process.signal(signal.SIGUSR1)
        assert process.wait_for_exit() == -signal.SIGKILL

    def restart_all(self) -> None:
        """Restart the instances one at a time, as in a rolling deployment."""
        for port, process in list(self._instances.items()):
            process.signal(signal.SIGTERM)
            assert process.wait_for_exit() in (0, -signal.SIGTERM, 128 + signal.SIGTERM), process.text
            assert not self._registered(port)

            self._start(port)

    def _start(self, *ports: int) -> None:
        environment = {"COORD_ENDPOINTS": self.server.endpoint, "COORD_ADVERTISE": "", "POD_IP": ""}
        for port in ports:
            process = python(self._program, str(port), environment=environment)
            self._instances[port] = self._stack.enter_context(process)
        for port in ports:
            self._wait_for(port)

    def _wait_for(self, port: int) -> None:
        process = self._instances[port]
        until(lambda: self._registered(port) or not process.running, "it is registered")
        assert process.running, process.text

    def _registered(self, port: int) -> bool:
        return f"127.0.0.1:{port}" in [instance.address for instance in self.client.instances("orders")]


class Load:
    """Send requests from several threads for the duration of the block, and fail if any of them fails."""

    def __init__(self, call: Call, *methods: str) -> None:
        self._call = call
        self._methods = methods
        self._responses: list[tuple[str, int]] = []
        self._errors: list[Exception] = []
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._run) for _ in range(6)]

    def _run(self) -> None:
        while not self._stop.is_set():
            for method in self._methods:
                try:
                    self._responses.append((method, self._call(method)))
                except Exception as error:
                    self._errors.append(error)
                    self._stop.set()

    def reaches(self, pids: set[int]) -> None:
        """Wait until each of these processes has served a new request with each method."""
        start = len(self._responses)
        wanted = {(method, pid) for method in self._methods for pid in pids}
        until(lambda: self._errors or wanted <= set(self._responses[start:]), f"{wanted} answer")
        self._check()

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()
        self._check()

    def _check(self) -> None:
        if self._errors:
            raise self._errors[0]


# --- The tests of each client. Its module has the fixtures `shop` and `call`.


def works(shop: Shop, call: Call) -> None:
    """Requests are spread over three instances."""
    with Load(call, "GET", "POST") as load:
        load.reaches(shop.pids)


def server_restarted(shop: Shop, call: Call) -> None:
    """Requests succeed during and after an outage of the coord server."""
    with Load(call, "GET", "POST") as load:
        load.reaches(shop.pids)
        shop.server.kill()
        load.reaches(shop.pids)
        shop.server.start()
        load.reaches(shop.pids)


def clean_shutdown(shop: Shop, call: Call) -> None:
    """No request fails during a rolling restart, not even a POST."""
    with Load(call, "GET", "POST") as load:
        shop.restart_all()
        load.reaches(shop.pids)


def holder_killed(shop: Shop, call: Call) -> None:
    """No GET fails when an instance is killed while it serves requests."""
    with Load(call, "GET") as load:
        load.reaches(shop.pids)
        shop.kill_one()
        load.reaches(shop.pids)


SITUATIONS = (works, server_restarted, clean_shutdown, holder_killed)
