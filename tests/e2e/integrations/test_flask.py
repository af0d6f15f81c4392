"""A Flask application in gunicorn, with the server URL in its configuration.

/reports/DAY takes the lock reports/DAY in the namespace /shop/; `LOCK` is the one for monday. With ``?wait``, the
request holds it forever. Each worker registers gunicorn's address as "shop", with its process ID as metadata.
"""

import os
import signal
from contextlib import closing
from pathlib import Path

import psutil

import coord
from tests.e2e.integrations.web import gunicorn, http_get, send, terminate_gunicorn, write
from tests.support.servers import ServerProcess
from tests.support.waiting import until

APPLICATION = """
import os, threading
from flask import Flask, request
import coord
from coord.integrations.flask import Coord

app = Flask(__name__)
app.config.from_mapping(COORD_URL={url!r}, COORD_NAMESPACE="/shop/")
extension = Coord(app)
app.add_url_rule("/ready", view_func=extension.ready)

@app.get("/reports/<day>")
@coord.lock("reports/{{day}}", timeout=0, ttl={ttl})
def report(day):
    if "wait" in request.args:
        threading.Event().wait()
    return str(os.getpid())
"""
LOCK = "/shop/reports/monday"
REGISTRATION = """
import coord

def post_worker_init(worker):
    coord.serving("shop", drain=0.1, metadata={"worker": str(worker.pid)}).open()
    worker.log.info("Worker ready")
"""
PATIENT_EXIT = """
from coord._lifecycle.waits import waits

waits.stopped_task = 20  # on a busy machine, the exit could otherwise cut the handover short
"""


def write_application(folder: Path, url: str, *, ttl: int = 60) -> None:
    write(folder, {"shop.py": APPLICATION.format(url=url, ttl=ttl), "gunicorn.conf.py": REGISTRATION})


def wait_until_ready(port: int) -> None:
    """On a busy machine, a worker's first request can take longer than its first probe waits."""
    until(lambda: http_get(port, "/ready")[0] == 200, "it is ready")


def test_works(tmp_path: Path, endpoint: str, client: coord.Client) -> None:
    """gunicorn registers once and returns 409 while another process holds the lock, with or without --preload."""
    write_application(tmp_path, endpoint)
    with gunicorn(tmp_path, "shop:app") as (_, usual), gunicorn(tmp_path, "shop:app", "--preload") as (_, preloaded):
        for port in (usual, preloaded):
            assert http_get(port, "/reports/monday")[0] == 200
            with client.lock(LOCK):
                assert http_get(port, "/reports/monday")[0] == 409
                assert http_get(port, "/reports/tuesday")[0] == 200
            assert http_get(port, "/reports/monday")[0] == 200
            wait_until_ready(port)

        with coord.connect(endpoint, namespace="/shop/") as own:
            expected = sorted(f"127.0.0.1:{port}" for port in (usual, preloaded))
            until(
                lambda: sorted(instance.address for instance in own.instances("shop")) == expected,
                "both are registered",
            )


def test_stays_registered_while_workers_are_replaced(tmp_path: Path, endpoint: str, client: coord.Client) -> None:
    """SIGHUP and --max-requests leave the instance registered; a shutdown deregisters it."""
    write_application(tmp_path, endpoint)
    write(tmp_path, {"gunicorn.conf.py": PATIENT_EXIT + REGISTRATION})
    with (
        coord.connect(endpoint, namespace="/shop/") as own,
        gunicorn(tmp_path, "shop:app", "--workers=1", "--max-requests=1") as (master, port),
    ):
        (first,) = until(lambda: own.instances("shop"), "it is registered")
        seen = set()

        def workers_seen() -> int:
            (instance,) = own.instances("shop")
            assert instance.revision == first.revision, "the registration was deleted and created again"
            seen.add(instance.metadata["worker"])
            return len(seen)

        assert workers_seen() == 1

        master.signal(signal.SIGHUP)
        until(lambda: workers_seen() == 2, "the worker after the reload has registered")

        # The old worker serves until its handover has ended, and could take the request that is meant for the new one.
        old_worker = int(first.metadata["worker"])
        until(lambda: not psutil.pid_exists(old_worker), "the worker before the reload has exited")
        assert workers_seen() == 2

        assert http_get(port, "/reports/monday")[0] == 200
        until(lambda: workers_seen() == 3, "the worker after the last request has registered")

        master.signal(signal.SIGTERM)
        assert master.wait_for_exit() == 0, master.text
        assert own.instances("shop") == ()


def test_holder_killed(tmp_path: Path, endpoint: str, client: coord.Client) -> None:
    """After kill -9 of the worker whose request holds the lock, a request to another worker gets it."""
    write_application(tmp_path, endpoint, ttl=2)
    with gunicorn(tmp_path, "shop:app", "--preload") as (_, port), closing(send(port, "/reports/monday?wait")):
        holder = until(client.lock(LOCK).holder, "the request holds the lock")
        assert http_get(port, "/reports/monday")[0] == 409

        os.kill(holder.owner.pid, signal.SIGKILL)
        until(lambda: http_get(port, "/reports/monday")[0] == 200, "the lock is free")


def test_server_restarted(tmp_path: Path, endpoint: str, server: ServerProcess) -> None:
    """A request that needs a lock returns 503 while the coord server is down, and succeeds once it is back."""
    write_application(tmp_path, endpoint)
    with gunicorn(tmp_path, "shop:app", "--workers=1") as (_, port):

        def statuses() -> tuple[int, int]:
            return http_get(port, "/reports/monday")[0], http_get(port, "/ready")[0]

        wait_until_ready(port)

        # These are the statuses of the view with the lock, and of /ready.
        assert statuses() == (200, 200)

        server.kill()
        until(lambda: statuses() == (503, 200), "no lock, but still ready")
        until(lambda: '"connected"' not in http_get(port, "/ready")[1], "the body shows the outage")
        assert statuses() == (503, 200)

        server.start()
        until(lambda: statuses() == (200, 200), "the lock is acquired")


def test_clean_shutdown(tmp_path: Path, endpoint: str, client: coord.Client) -> None:
    """After SIGTERM, gunicorn exits with status 0, and its workers leave no lease behind."""
    write_application(tmp_path, endpoint)
    with gunicorn(tmp_path, "shop:app", "--preload") as (master, port):
        assert http_get(port, "/reports/monday")[0] == 200
        assert client.lease.list()

        terminate_gunicorn(master)
        assert master.wait_for_exit() == 0, master.text
        assert client.lease.list() == ()
