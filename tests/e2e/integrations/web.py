"""Web applications in a real gunicorn, and requests to them."""

import http.client
import os
import signal
import sys
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path

from tests.e2e.support.subprocesses import Subprocess
from tests.support.servers import Port
from tests.support.waiting import until

ONLY_SETTINGS = {"COORD_ENDPOINTS": "", "ETCDCTL_ENDPOINTS": "", "COORD_LOCAL": "0"}
"""An environment without a server URL, so that only the application's settings apply."""


def write(folder: Path, files: Mapping[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


@contextmanager
def workers(*arguments: str, environment: dict[str, str] | None = None) -> Iterator[Subprocess]:
    """Run a web server with ``python -m …``. Its workers are killed with it, so they are not orphaned."""
    with Subprocess(sys.executable, "-m", *arguments, environment={**ONLY_SETTINGS, **(environment or {})}) as master:
        try:
            yield master
        finally:
            if master.running:
                os.killpg(master.pid, signal.SIGKILL)


@contextmanager
def gunicorn(folder: Path, application: str, *flags: str) -> Iterator[tuple[Subprocess, int]]:
    """gunicorn with two sync workers, and its port."""
    with closing(Port()) as port:
        settings = ("--config", str(folder / "gunicorn.conf.py")) if (folder / "gunicorn.conf.py").exists() else ()
        arguments = (
            "gunicorn",
            "--workers=2",
            f"--bind=127.0.0.1:{port.number}",
            f"--chdir={folder}",
            *settings,
            *flags,
        )
        with workers(*arguments, application) as master:
            master.wait_for("Listening at")
            yield master, port.number


def terminate_gunicorn(master: Subprocess) -> None:
    """Send SIGTERM once both workers have logged "Worker ready" in their `post_worker_init`.

    A worker that has not installed its signal handlers yet misses the signal, and gunicorn kills it after 30 seconds.
    """
    until(lambda: master.text.count("Worker ready") >= 2, "both workers are ready")
    master.signal(signal.SIGTERM)


def send(port: int, path: str) -> http.client.HTTPConnection:
    """Send a GET request. Its response can be read later."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    connection.request("GET", path)
    return connection


def http_get(port: int, path: str) -> tuple[int, str]:
    """Return the status and body of the response to a GET request."""
    with closing(send(port, path)) as connection:
        response = connection.getresponse()
        return response.status, response.read().decode()
