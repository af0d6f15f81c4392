"""A stop gives a running periodic coroutine time to finish.

`running(...)` starts PROGRAM, and waits until its run has begun. That run goes on once it has seen the stop, for the
given number of seconds, in tasks of its own. `finish` replaces the five seconds, so no test depends on speed.
"""

import signal
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.e2e.support.subprocesses import Subprocess, python

PROGRAM = """
import asyncio, signal, sys, time, anyio, coord
from coord._lifecycle.waits import waits
from coord.integrations.fastapi import Coord

shape, seconds, waits.periodic_run = sys.argv[1], float(sys.argv[2]), float(sys.argv[3])
began = asyncio.Event()
job = coord.aio.every("0 2 1 1 *", name="job", guard="held", ttl=60)

async def step(held):
    began.set()
    print("began")
    await held.ended.wait()
    print("stopping")
    if "interrupt" in sys.argv:
        asyncio.get_running_loop().call_later(0.05, signal.raise_signal, signal.SIGINT)
    await asyncio.sleep(seconds)

async def work(held):
    try:
        await asyncio.gather(asyncio.wait_for(step(held), 3600))
    finally:
        await asyncio.sleep(0.1)
        print("cleaned up")

async def run():
    await job.run(work)

async def start():
    async with job.start(work):
        await asyncio.Event().wait()

async def anyio_scope():
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(job.run, work)
        await began.wait()
        tasks.cancel_scope.cancel()

async def lifespan(function):
    coordinator = Coord()
    settings = coordinator.config("/settings/", dict)
    loop = asyncio.get_running_loop()

    async def coroutine(held):
        await step(held)
        await settings()

    def blocking(held):
        asyncio.run_coroutine_threadsafe(coroutine(held), loop).result()

    coordinator.every("0 2 1 1 *", name="job", guard="held", ttl=60)(locals()[function])
    async with coordinator.lifespan():
        await began.wait()

coord.exit_on_sigterm()
asyncio.run(lifespan(shape) if shape in ("coroutine", "blocking") else globals()[shape]())
"""

FOREVER = 3600


@contextmanager
def running(client, shape: str, seconds: float, finish: float = FOREVER, *flags: str) -> Iterator[Subprocess]:
    client.periodic_job("job").run_now()
    with python(PROGRAM, shape, str(seconds), str(finish), *flags) as program:
        program.wait_for("began")
        yield program


def outcome(client) -> str:
    return client.periodic_job("job").status().runs[0].outcome.value


def test_a_run_that_finishes_after_sigterm_is_done(coord_client):
    with running(coord_client, "run", 0.3) as program:
        program.signal(signal.SIGTERM)
        assert program.wait_for_exit() == 143

    assert outcome(coord_client) == "done"
    assert program.stderr.text == ""


def test_a_run_that_sigterm_cancels_is_lost(coord_client):
    with running(coord_client, "run", FOREVER, finish=0.3) as program:
        program.signal(signal.SIGTERM)
        assert program.wait_for_exit() == 143

    assert "cleaned up" in program.stdout.text
    assert outcome(coord_client) == "lost"


@pytest.mark.parametrize("shape", ["run", "start"])
def test_a_second_ctrl_c_cancels_the_run(coord_client, shape):
    """The program sends the second one itself, between tasks. Inside a task, it would abort asyncio's own shutdown."""
    with running(coord_client, shape, FOREVER, FOREVER, "interrupt") as program:
        program.signal(signal.SIGINT)
        program.wait_for_exit()

    assert "cleaned up" in program.stdout.text


@pytest.mark.parametrize(("shape", "finish"), [("anyio_scope", FOREVER), ("coroutine", FOREVER), ("blocking", 0.01)])
def test_a_run_that_finishes_after_a_stop_is_done(coord_client, shape, finish):
    """Under FastAPI, the run reads its settings last. A thread may also outlast the time to finish."""
    with running(coord_client, shape, 0.3, finish) as program:
        assert program.wait_for_exit() == 0, program.text

    assert outcome(coord_client) == "done"
