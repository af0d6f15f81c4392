"""SIGTERM stops a web server in which a leader and a queue worker are running."""

import signal
from contextlib import closing
from pathlib import Path

import pytest

import coord
from tests.e2e.integrations.web import http_get, workers
from tests.support.servers import Port, ServerProcess
from tests.support.waiting import PATIENCE, in_thread, retry_until_accepted, until

pytestmark = [pytest.mark.process, pytest.mark.timeout(120)]

# In both applications, the job cannot finish before the leader has stopped and its own worker is being stopped.
UVICORN = """
import asyncio, time
from contextlib import asynccontextmanager

from fastapi import FastAPI

import coord
from coord.integrations.fastapi import Coord

coordinator = Coord()
leader_stopped = asyncio.Event()

def loop_until_ended(held):
    print("leading")
    while not held.ended.is_set():
        time.sleep(0.01)

@coord.aio.election("work").leader_only
async def lead(leader):
    try:
        await leader.to_thread(loop_until_ended, leader)
    finally:
        await asyncio.sleep(0.3)
        await leader.put("checkpoint")

@coordinator.every(1, name="plain", guard="held")
def plain_periodic_job(held):
    print("periodic run began")
    while not held.ended.is_set():
        time.sleep(0.01)

async def handle(job):
    print("job began")
    await leader_stopped.wait()
    await job.to_thread(time.sleep, 0.3)

@asynccontextmanager
async def lifespan(app):
    async with coordinator.lifespan(app), coord.aio.queue("work").consume(handle).start():
        async with lead.start():
            yield
        leader_stopped.set()

app = FastAPI(lifespan=lifespan)
"""

GUNICORN = """
import threading, time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from flask import Flask

import coord

app = Flask(__name__)
running = ExitStack()
leader_stopped = threading.Event()

@coord.election("work").leader_only
def lead(leader):
    print("leading")
    leader.ended.wait()
    time.sleep(0.3)
    leader.put("checkpoint")

@coord.every(1, name="plain", guard="held")
def periodic_job(held):
    print("periodic run began")
    held.ended.wait()

def handle(job):
    print("job began")
    leader_stopped.wait()
    time.sleep(0.3)
    with ThreadPoolExecutor() as pool:
        pool.submit(print, "job finished").result()

def start():
    running.enter_context(periodic_job.start())
    running.enter_context(coord.queue("work").consume(handle).start())
    running.callback(leader_stopped.set)
    running.enter_context(lead.start())
"""

GUNICORN_HOOKS = """
def post_worker_init(worker):
    import shop
    shop.start()

def worker_exit(server, worker):
    import shop
    shop.running.close()
"""


def write_application(web_server: str, folder: Path, port: int) -> list[str]:
    """Write the application's files, and return the web server's options."""
    if web_server == "uvicorn":
        (folder / "shop.py").write_text(UVICORN)
        return [f"--app-dir={folder}", f"--port={port}"]

    (folder / "shop.py").write_text(GUNICORN)
    (folder / "hooks.py").write_text(GUNICORN_HOOKS)
    return [f"--chdir={folder}", f"--config={folder}/hooks.py", f"--bind=127.0.0.1:{port}", "--worker-class=gevent"]


@pytest.mark.parametrize("web_server", ["uvicorn", "gunicorn"])
def test_the_job_and_the_cleanup_finish(server: ServerProcess, prefix: bytes, tmp_path: Path, web_server: str) -> None:
    environment = {"COORD_ENDPOINTS": server.endpoint, "COORD_NAMESPACE": prefix.decode()}

    with coord.connect(server.endpoint, namespace=prefix) as client, closing(Port()) as port:
        election = client.election("work")
        job_id = client.queue("work").put("item")
        options = write_application(web_server, tmp_path, port.number)

        def take_over() -> object:
            with election.lead(timeout=PATIENCE):
                return client.get("checkpoint")

        with workers(web_server, *options, "shop:app", environment=environment) as process:
            for line in ("leading", "periodic run began", "job began"):
                process.wait_for(line)
            retry_until_accepted(lambda: http_get(port.number, "/"), "a response", refusals=(OSError,))
            checkpoint_of_successor = in_thread(take_over)
            until(lambda: len(election.candidates()) == 2, "the successor is waiting")

            # uvicorn raises the signal again at the end. gunicorn would kill a worker only after 30 seconds.
            process.signal(signal.SIGTERM)
            assert process.wait_for_exit(PATIENCE) in (0, -signal.SIGTERM), process.text

        assert "Traceback" not in process.text
        assert checkpoint_of_successor() is not None
        assert client.queue("work").wait(job_id, timeout=0)
