"""APScheduler in gunicorn workers: no tick runs in more than one of them.

`workers` is a gunicorn with three workers, each with a job that is due every second. `runs` lists the due time and the
process ID of each run. `wait_for_runs` waits for more of them, and asserts that no tick has run twice.
"""

import os
import re
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import coord
from coord.testing.server import FaultyServer
from tests.e2e.support.subprocesses import Subprocess
from tests.support.documents import DOCUMENTS, ROOT
from tests.support.servers import ServerProcess
from tests.support.waiting import until

SHOP = """
import os

from apscheduler.events import EVENT_JOB_SUBMITTED
from apscheduler.schedulers.background import BackgroundScheduler

import coord
from coord.integrations.apscheduler import lead

coord.configure({endpoint!r})
scheduler = BackgroundScheduler()
scheduler.add_job(lambda: None, "cron", second="*")


def ran(event):
    print(f"{{event.scheduled_run_times[0]:%H:%M:%S}} ran in {{os.getpid()}}")


scheduler.add_listener(ran, EVENT_JOB_SUBMITTED)
lead(scheduler, "jobs", ttl=3).start()


def app(environ, start_response):
    start_response("204 No Content", [])
    return []
"""

# Follows the guide's definition of `send_invoices`. Each step takes until the test sends a line.
INVOICING = """
import signal

from apscheduler.events import EVENT_JOB_ERROR, EVENT_JOB_EXECUTED
from apscheduler.schedulers.background import BackgroundScheduler

from coord.integrations.apscheduler import lead


def send_invoice(customer):
    print("step for", customer)
    input()


scheduler = BackgroundScheduler()
scheduler.add_job(send_invoices, "cron", second="*")
scheduler.add_listener(lambda event: print("the run has ended"), EVENT_JOB_ERROR | EVENT_JOB_EXECUTED)
lead(scheduler, "jobs", ttl=3).start()
signal.pause()
"""


@pytest.fixture
def workers(tmp_path: Path, endpoint: str, client: coord.Client) -> Iterator[Subprocess]:
    """Three processes with the same scheduler."""
    (tmp_path / "shop.py").write_text(SHOP.format(endpoint=endpoint))
    arguments = ("-m", "gunicorn", "--workers=3", f"--bind=unix:{tmp_path}/socket", f"--chdir={tmp_path}", "shop:app")
    with Subprocess(sys.executable, *arguments) as gunicorn:
        until(lambda: len(client.election("jobs").candidates()) == 3, "three processes compete")
        yield gunicorn
        gunicorn.signal(signal.SIGTERM)  # also stops its workers
        gunicorn.wait_for_exit()


def runs(workers: Subprocess) -> list[tuple[str, int]]:
    """Return the due time of each run and the process that executed it."""
    return [(due, int(process)) for due, process in re.findall(r"(\S+) ran in (\d+)", workers.stdout.text)]


def wait_for_runs(workers: Subprocess, more: int, other_than: int = 0) -> None:
    """Wait for `more` runs in processes `other_than` this one, and check that no tick has run twice."""
    before = len(runs(workers))
    until(
        lambda: len([process for _, process in runs(workers)[before:] if process != other_than]) >= more,
        f"{more} more runs",
    )

    ticks = [due for due, _ in runs(workers)]
    assert len(ticks) == len(set(ticks)), workers.text


def test_works(workers: Subprocess) -> None:
    """Three workers have the same job. It keeps running, and no tick runs twice."""
    wait_for_runs(workers, more=3)


def test_holder_killed(workers: Subprocess) -> None:
    """After kill -9 of the worker that runs the jobs, another worker runs the next ticks."""
    wait_for_runs(workers, more=1)

    _, leader = runs(workers)[-1]
    os.kill(leader, signal.SIGKILL)
    wait_for_runs(workers, more=2, other_than=leader)


def test_server_restarted(workers: Subprocess, server: ServerProcess) -> None:
    """The jobs keep running after the coord server is killed and restarted."""
    wait_for_runs(workers, more=1)

    server.crash()
    wait_for_runs(workers, more=2)


def test_clean_shutdown(workers: Subprocess, client: coord.Client) -> None:
    """A leader that exits is replaced. Once all have exited, no lease is left."""
    wait_for_runs(workers, more=1)

    _, leader = runs(workers)[-1]
    os.kill(leader, signal.SIGTERM)
    wait_for_runs(workers, more=1, other_than=leader)

    # A lease whose grant is still in flight at exit may outlive the process, without keys, until it expires.
    until(lambda: len(client.election("jobs").candidates()) == 3, "gunicorn's replacement competes")
    workers.signal(signal.SIGTERM)
    assert workers.wait_for_exit() == 0, workers.text
    assert client.lease.list() == ()


def test_the_guides_job_stops_when_its_leader_is_disconnected(coord_server: FaultyServer) -> None:
    """The leader is cut off during its first step. Once the next leader's run has begun, it must take no other step."""
    (job,) = [code for code in DOCUMENTS[ROOT / "docs/integrations/apscheduler.md"] if "def send_invoices" in code]
    (unaffected_endpoint,) = coord_server.direct.endpoints

    def start_worker(endpoint: str) -> Subprocess:
        environment = {"COORD_ENDPOINTS": endpoint}
        return Subprocess(sys.executable, "-c", job + INVOICING, environment=environment, pipe_stdin=True)

    with start_worker(coord_server.url) as old:
        old.wait_for("step for")

        with coord_server.partition(), start_worker(unaffected_endpoint) as new:
            new.wait_for("step for")

            old.send_line("\n" * 10)  # enough for all steps
            old.wait_for("the run has ended")
            assert old.stdout.text.count("step for") == 1
