"""gunicorn --preload: the application is loaded, and coord used, before the workers are forked."""

import http.client
import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

import pytest

import coord
from tests.conftest import make_server
from tests.e2e.support.subprocesses import Subprocess, alive
from tests.support.servers import Port
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.process, pytest.mark.timeout(120)]


APPLICATION = """
import json
import os

import coord

client = coord.connect(timeout=20)
registration = client.register("web", "127.0.0.1:80").open()
held = client.lock("master").acquire()

def application(environ, start_response):
    reported = []
    for look in (held.check, registration.settle):
        try:
            look()
        except coord.CoordError as error:
            reported.append(type(error).__name__)
    with client.lock("turn") as own:
        own.put("answered", str(os.getpid()))
        body = json.dumps({"pid": os.getpid(), "lease": own.lease, "errors": reported}).encode()
    start_response("200 OK", [("Content-Type", "application/json"), ("Content-Length", str(len(body)))])
    return [body]
"""


def get_json(port: int) -> dict[str, Any]:
    """Return the response of whichever worker accepts the request."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    try:
        connection.request("GET", "/")
        reported: dict[str, Any] = json.loads(connection.getresponse().read())
        return reported
    finally:
        connection.close()


def leases_of_workers(port: int, number: int) -> dict[int, int]:
    """Return the leases by process ID, once enough workers have responded."""
    found: dict[int, int] = {}

    def answered() -> bool:
        reported = get_json(port)
        assert reported["errors"] == ["LockLost", "ForkedError"]
        assert found.setdefault(reported["pid"], reported["lease"]) == reported["lease"], "a worker keeps its session"
        return sum(alive(pid) for pid in found) == number

    until(answered, f"{number} workers answer")
    return {pid: lease for pid, lease in found.items() if alive(pid)}


def test_workers_of_a_preloaded_application_have_sessions_of_their_own(tmp_path: Path) -> None:
    """The master registers "web" and holds the lock "master" before it forks. Each request acquires a lock in a worker.

    `leases_of_workers` collects the leases of those locks by process ID. It also asserts that the master's lock and
    registration raise in a worker.
    """
    (tmp_path / "web.py").write_text(APPLICATION)
    with make_server("bundled") as server:
        server.start()
        port = Port()
        arguments = (
            "-m",
            "gunicorn",
            "--preload",
            "--workers=2",
            f"--bind=127.0.0.1:{port.number}",
            f"--chdir={tmp_path}",
        )
        environment = {"COORD_ENDPOINTS": server.endpoint, "COORD_LOCAL": ""}

        with (
            Subprocess(sys.executable, *arguments, "web:application", environment=environment) as master,
            coord.connect(server.endpoint, timeout=PATIENCE) as client,
        ):
            until(lambda: "Booting worker" in master.text, "the workers are there")
            lock = client.lock("master").holder()
            (instance,) = client.instances("web")
            assert lock is not None

            workers = leases_of_workers(port.number, 2)
            assert len({lock.lease, *workers.values()}) == 3, "the master and each worker have a lease of their own"

            # An exiting worker releases only its own resources, and its replacement works normally.
            first, *_ = workers
            os.kill(first, signal.SIGTERM)
            until(lambda: workers[first] not in client.lease.list(), "its lease is gone")
            leases_of_workers(port.number, 2)
            assert client.lock("master").holder() == lock
            assert client.instances("web") == (instance,)

            master.signal(signal.SIGTERM)
            assert master.wait_for_exit(30) == 0, master.text
            assert client.lease.list() == ()
        port.close()
