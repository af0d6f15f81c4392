"""Settings of an application that gunicorn preloads before forking its workers.

`web` is a gunicorn with one worker, and `web.shows(...)` returns whether that worker has these settings. At the start,
the key /app/workers is 2, an environment variable sets `level`, and an argument sets `region`.
"""

import json
import os
import signal
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import coord
from tests.e2e.support.subprocesses import Subprocess
from tests.support.servers import Port, ServerProcess
from tests.support.waiting import until

APPLICATION = """
import json
import os

from pydantic_settings import BaseSettings

from coord.integrations.pydantic_settings import live


class Settings(BaseSettings):
    workers: int = 1
    level: str = "info"
    region: str = "nowhere"


settings = live(Settings, "/app/", arguments={"region": "argument"})


def application(environ, start_response):
    start_response("200 OK", [("Content-Type", "application/json")])
    return [json.dumps({"pid": os.getpid(), **settings.current.model_dump()}).encode()]
"""


class Web:
    """gunicorn with one worker, which responds with its process ID and settings."""

    def __init__(self, gunicorn: Subprocess, port: int) -> None:
        self.gunicorn = gunicorn
        self.port = port

    def fetch(self) -> dict[str, Any]:
        with urllib.request.urlopen(f"http://127.0.0.1:{self.port}", timeout=30) as response:
            found: dict[str, Any] = json.load(response)
        return found

    def shows(self, **values: object) -> bool:
        return values.items() <= self.fetch().items()


@pytest.fixture
def web(endpoint: str, client: coord.Client, tmp_path: Path) -> Iterator[Web]:
    client.put("/app/workers", "2")
    (tmp_path / "web.py").write_text(APPLICATION)

    port = Port()
    arguments = (
        "-m",
        "gunicorn",
        "--preload",
        f"--bind=127.0.0.1:{port.number}",
        f"--chdir={tmp_path}",
        "web:application",
    )
    environment = {"COORD_ENDPOINTS": endpoint, "LEVEL": "environment"}

    with Subprocess(sys.executable, *arguments, environment=environment) as gunicorn:
        gunicorn.wait_for("Booting worker")
        yield Web(gunicorn, port.number)

        gunicorn.signal(signal.SIGTERM)  # killing it would orphan its worker
        gunicorn.wait_for_exit()
    port.close()


def test_works(web: Web, client: coord.Client) -> None:
    """A forked worker sees changes, except invalid ones; arguments and environment variables take precedence."""
    assert web.shows(workers=2, level="environment", region="argument")

    client.txn().put("/app/level", "stored").put("/app/region", "stored").put("/app/workers", "3").commit()
    until(lambda: web.shows(workers=3), "the change arrives")
    assert web.shows(level="environment", region="argument")

    client.put("/app/workers", "many")
    web.gunicorn.wait_for("workers: Input should be a valid integer")
    assert web.shows(workers=3)


def test_holder_killed(web: Web, client: coord.Client) -> None:
    """The worker that replaces a killed one has the newest values, or the last valid ones."""
    client.put("/app/workers", "3")
    until(lambda: web.shows(workers=3), "the change arrives")

    client.put("/app/workers", "many")
    invalid = "workers: Input should be a valid integer"
    until(lambda: web.gunicorn.text.count(invalid) == 2, "gunicorn and its worker have seen it")

    first = web.fetch()["pid"]
    os.kill(first, signal.SIGKILL)
    assert web.fetch()["pid"] != first
    assert web.shows(workers=3)

    client.put("/app/workers", "4")
    until(lambda: web.shows(workers=4), "the next change arrives")


def test_server_restarted(web: Web, client: coord.Client, server: ServerProcess) -> None:
    """Settings keep their values while the server is down, and pick up changes afterwards."""
    assert web.shows(workers=2)

    server.kill()
    assert web.shows(workers=2)

    server.start()
    client.put("/app/workers", "3")
    until(lambda: web.shows(workers=3), "a change arrives after the restart")


def test_clean_shutdown(web: Web, client: coord.Client) -> None:
    """SIGTERM stops gunicorn and its worker while they are watching the settings."""
    assert web.shows(workers=2)

    # A lease whose grant is still in flight at exit may outlive the process, without keys, until it expires.
    until(lambda: len(client.config("/app/").status().processes) == 2, "gunicorn and its worker report")

    web.gunicorn.signal(signal.SIGTERM)
    assert web.gunicorn.wait_for_exit() == 0, web.gunicorn.text
    assert client.lease.list() == ()
