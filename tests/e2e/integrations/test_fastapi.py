"""A FastAPI application with an explicit server URL, in uvicorn workers that are stopped and killed.

`serving` runs the application in `processes` workers. It registers as "orders", and runs a job every 500 ms; `runners`
lists the process ID of each run. /reports/DAY takes the lock reports/DAY, and returns the setting "level" and the
worker's process ID. `drain` is how many seconds it keeps serving after it has deregistered.
"""

import json
import os
import re
import signal
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import coord
from tests.e2e.integrations.web import http_get, workers, write
from tests.e2e.support.subprocesses import Subprocess
from tests.support.servers import Port, ServerProcess
from tests.support.waiting import until

APPLICATION = """
import os
from dataclasses import dataclass
from typing import Annotated

from fastapi import Depends, FastAPI
from coord.integrations.fastapi import Coord

@dataclass
class Settings:
    level: str = "info"

coord = Coord("orders", url={url!r}, drain={drain}, metadata={{"pid": str(os.getpid())}})
app = FastAPI(lifespan=coord.lifespan)
app.add_route("/ready", coord.ready)

@app.get("/reports/{{day}}", dependencies=[Depends(coord.lock("reports/{{day}}", timeout=1))])
async def report(settings: Annotated[Settings, Depends(coord.config("/orders/", Settings))]) -> str:
    return f"{{settings.level}} in {{os.getpid()}}"

@coord.every("500ms", ttl=2)
async def clean_up():
    print("ran in", os.getpid(), flush=True)
"""


@contextmanager
def serving(folder: Path, client: coord.Client, url: str, *, processes: int, drain: int = 0) -> Iterator[Subprocess]:
    """Start uvicorn and wait until all workers are serving and the address is registered."""
    write(folder, {"shop.py": APPLICATION.format(url=url, drain=drain)})
    with closing(Port()) as port:
        arguments = ("uvicorn", "shop:app", f"--app-dir={folder}", f"--port={port.number}", f"--workers={processes}")
        with workers(*arguments, environment={"COORD_ADVERTISE": "", "POD_IP": ""}) as uvicorn:
            until(
                lambda: uvicorn.text.count("startup complete") == processes or not uvicorn.running, "all workers serve"
            )
            until(lambda: client.instances("orders") or not uvicorn.running, "it is registered")
            assert [instance.address for instance in client.instances("orders")] == [f"127.0.0.1:{port.number}"], (
                uvicorn.text
            )
            yield uvicorn


def stop(uvicorn: Subprocess) -> None:
    """Stop uvicorn and its workers with SIGTERM."""
    uvicorn.signal(signal.SIGTERM)
    assert uvicorn.wait_for_exit() in (0, -signal.SIGTERM), uvicorn.text


def port_of(client: coord.Client) -> int:
    (instance,) = client.instances("orders")
    return int(instance.address.rpartition(":")[2])


def registered_worker(client: coord.Client) -> int:
    """Return the process ID of the worker that registered the address."""
    (instance,) = client.instances("orders")
    return int(instance.metadata["pid"])


def runners(uvicorn: Subprocess) -> list[int]:
    """Return the process ID of the worker for each run of the job."""
    return [int(number) for number in re.findall(r"ran in (\d+)", uvicorn.stdout.text)]


def test_works(tmp_path: Path, endpoint: str, client: coord.Client) -> None:
    """Two workers register as one instance, repeat no tick of a job, see new settings, and return 409 if locked."""
    with serving(tmp_path, client, endpoint, processes=2) as uvicorn:
        port = port_of(client)
        status, body = http_get(port, "/reports/monday")
        assert status == 200
        assert "info" in body

        with client.lock("reports/monday"):
            assert http_get(port, "/reports/monday")[0] == 409
            assert http_get(port, "/reports/tuesday")[0] == 200

        client.config("/orders/").update({"level": "debug"})
        changed = body.replace("info", "debug")
        until(lambda: http_get(port, "/reports/monday")[1] == changed, "the same worker uses the new setting")

        until(lambda: len(runners(uvicorn)) >= 3, "the job runs")
        stop(uvicorn)

        # The history has one record for each tick, so more runs than records would mean that a tick ran twice.
        assert len(runners(uvicorn)) <= len(client.every("500ms", name="orders.clean_up").history(limit=1000))


def test_holder_killed(tmp_path: Path, endpoint: str, client: coord.Client) -> None:
    """After kill -9 of the worker that is registered or runs the job, another worker replaces it."""
    with serving(tmp_path, client, endpoint, processes=2) as uvicorn:
        first = registered_worker(client)
        os.kill(first, signal.SIGKILL)
        until(lambda: registered_worker(client) != first, "another worker has registered the address")

        # Then kill the other worker that has last run the job. uvicorn replaces each killed worker.
        others = until(lambda: [pid for pid in runners(uvicorn) if pid != first], "another runs it")
        second = others[-1]
        os.kill(second, signal.SIGKILL)
        until(lambda: runners(uvicorn)[-1] not in (first, second), "a third one runs it")

        stop(uvicorn)

        # The history has one record for each tick, so more runs than records would mean that a tick ran twice.
        assert len(runners(uvicorn)) <= len(client.every("500ms", name="orders.clean_up").history(limit=1000))


def test_server_restarted(tmp_path: Path, endpoint: str, client: coord.Client, server: ServerProcess) -> None:
    """After the coord server is killed and restarted, locks and jobs work and the address is registered."""
    with serving(tmp_path, client, endpoint, processes=1) as uvicorn:
        port = port_of(client)

        server.crash()
        runs = len(runners(uvicorn))
        until(lambda: len(runners(uvicorn)) > runs, "the job runs")
        until(lambda: http_get(port, "/reports/monday")[0] == 200, "the lock is acquired")
        until(lambda: client.instances("orders"), "the address is registered")


def test_clean_shutdown(tmp_path: Path, endpoint: str, client: coord.Client) -> None:
    """After SIGTERM the port stays open until the address is deregistered, and no lease is left behind."""
    with serving(tmp_path, client, endpoint, processes=1, drain=600) as uvicorn:
        port = port_of(client)
        until(lambda: ready(port) == (200, True), "it is ready")

        uvicorn.signal(signal.SIGTERM)
        until(lambda: not client.instances("orders"), "it is deregistered")
        assert ready(port) == (503, False)

        stop(uvicorn)  # a second SIGTERM stops the wait for clients
        assert client.lease.list() == ()


def ready(port: int) -> tuple[int, bool]:
    """Return the status of /ready, and whether its body says that the application is ready."""
    status, text = http_get(port, "/ready")
    return status, json.loads(text)["ready"]
