"""A function running in a thread keeps leadership until it returns, however the application shuts down."""

import subprocess
import sys

import pytest

from tests.support.waiting import PATIENCE

PROGRAM = """
import asyncio, sys, threading, time
import coord
from coord._lifecycle.waits import waits

waits.stopped_task = 0.01
url, started = sys.argv[1], threading.Event()

def job(held):
    started.set()
    while not held.lost and not stopping.is_set():
        time.sleep(0.01)
    time.sleep(0.5)
    print(held.state.name, flush=True)

def consumer(held):
    started.set()
    try:
        client.queue("empty").take(timeout=None)
    except coord.ClosedError:
        job(held)

stopping = threading.Event()
"""

ENDINGS = {
    "close": """
with coord.connect(url) as client:
    client.every("20ms", name="job", guard="held").start(job)
    started.wait()
""",
    "exit": """
client = coord.connect(url)
client.every("20ms", name="job", guard="held").start(job)
started.wait()
""",
    "close while a job waits": """
with coord.connect(url) as client:
    client.every("20ms", name="job", guard="held").start(consumer)
    started.wait()
""",
    "exit while a leader waits": """
client = coord.connect(url)
client.election("job").leader_only(consumer).start()
started.wait()
""",
    "lifespan": """
from coord.integrations.fastapi import Coord

async def main():
    bound = Coord(url=url)
    bound.every("20ms", name="job", guard="held")(job)
    async with bound.lifespan():
        await asyncio.to_thread(started.wait)
        stopping.set()

asyncio.run(main())
""",
}


@pytest.mark.parametrize("ending", ENDINGS.values(), ids=ENDINGS)
def test_shutdown_waits_for_the_run_in_progress(coord_server, coord_client, ending):
    """The program starts a job, and shuts down in one of the ENDINGS while that is running.

    The job goes on for another 0.5 s, far longer than background tasks get to stop, and then prints the state of its
    leadership. The lease is revoked afterwards.
    """
    command = [sys.executable, "-c", PROGRAM + ending, coord_server.url]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)

    assert done.returncode == 0, done.stderr
    assert done.stdout == "HELD\n", done.stderr
    assert coord_client.lease.list() == ()


WAITING_JOB = """
import sys, threading, coord
client, started = coord.connect(sys.argv[1]), threading.Event()

def handle(job):
    with client.watch("key") as watch:
        started.set()
        job_is_awaited.wait()
        client.put("key", "seen")
        print(next(iter(watch)).events[0].item.text)

job_is_awaited = threading.Event()
client.queue("mail").put("x")
client.queue("mail").consume(handle, grace=10).start()._stop.listen(job_is_awaited.set)
started.wait()
"""

TERMINATED_VIEW = """
import asyncio, signal, sys, coord

async def main():
    async with coord.aio.connect(sys.argv[1]) as client, client.config("app/"), client.discover("orders"):
        signal.raise_signal(signal.SIGTERM)
        await asyncio.sleep(60)

coord.exit_on_sigterm()
asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("program", "code", "output"), [(WAITING_JOB, 0, "seen\n"), (TERMINATED_VIEW, 143, "")], ids=["watch", "sigterm"]
)
def test_a_process_ends_in_order_and_without_warnings(coord_server, program, code, output):
    """In "watch", the exit is already waiting for a queue's handler when that writes a key and reads it from its watch.

    In "sigterm", an asyncio program is terminated with a configuration and a view open, and exits with 128 + SIGTERM.
    """
    command = [sys.executable, "-c", program, coord_server.url]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)

    assert done.returncode == code
    assert done.stdout == output
    assert done.stderr == ""
