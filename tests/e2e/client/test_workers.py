"""`consume` in processes that are stopped, paused and killed."""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import coord
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE, until

JOBS = int(os.environ.get("COORD_WORKER_JOBS", "400"))

Start = Callable[..., subprocess.Popen[bytes]]

PROGRAM = """
import asyncio, logging, os, sys, time
import coord

url, style, grace, journal = sys.argv[1:]
logging.disable()
done = os.open(journal, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
options = {"ttl": 2, "max_attempts": 10, "backoff": 0.05}

def finish(job):
    if job.item["fails"]:
        raise ValueError(job.item["number"])
    os.write(done, b"%d " % job.item["number"])

def handle(job):
    time.sleep(job.item["seconds"])
    finish(job)

async def async_handle(job):
    await asyncio.sleep(job.item["seconds"])
    finish(job)

async def main():
    async with coord.aio.connect(url) as client:
        await client.queue("work", **options).consume(async_handle, concurrency=2, grace=float(grace)).run()

if style == "asyncio":
    asyncio.run(main())
else:
    coord.configure(url)
    coord.queue("work", **options).consume(handle, concurrency=2, grace=float(grace)).run()
"""


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    started: list[subprocess.Popen[bytes]] = []

    def start(url: str, style: str, grace: float = 5) -> subprocess.Popen[bytes]:
        started.append(subprocess.Popen([sys.executable, "-c", PROGRAM, url, style, str(grace), tmp_path / "done"]))
        return started[-1]

    yield start
    for worker in started:
        worker.kill()
        worker.wait()


@pytest.mark.parametrize("style", ["blocking", "asyncio"])
def test_sigterm_lets_jobs_finish_within_the_grace_period(
    fresh_server: Callable[[], ServerProcess], start: Start, tmp_path: Path, style: str
) -> None:
    with coord.connect((server := fresh_server()).endpoint) as client:
        work = client.queue("work")
        work.put_many({"number": n, "seconds": seconds, "fails": False} for n, seconds in enumerate((3600, 1)))
        worker = start(server.endpoint, style, grace=3)
        until(lambda: work.depth().taken == 2, "two jobs run")
        worker.terminate()
        assert worker.wait(PATIENCE) == 128 + signal.SIGTERM
        assert (tmp_path / "done").read_text() == "1 "
        assert (work.depth().ready, work.depth().total) == (1, 1)


def wait_for_depth(work: coord.Queue, left: int) -> None:
    until(lambda: work.depth().total <= left, "the workers make progress", 4 * PATIENCE)


@pytest.mark.slow
def test_exactly_the_failing_jobs_are_dead(
    fresh_server: Callable[[], ServerProcess], start: Start, tmp_path: Path
) -> None:
    server, chance, faults = fresh_server(), random.Random(0), Counter[str]()
    styles = ["blocking", "asyncio"] * 4
    with coord.connect(server.endpoint, timeout=PATIENCE) as client:
        work = client.queue("work")
        ids = work.put_many({"number": n, "seconds": 0.05, "fails": n % 100 == 50} for n in range(JOBS))
        workers = [start(server.endpoint, style) for style in styles]
        for left in range(JOBS - 1, 0, -max(60, JOBS // 42)):  # paced by progress, so that slow workers get to work
            wait_for_depth(work, left)
            fault = ("kill", "stop", "restart", "pause", "kill", "stop", "pause")[faults.total() % 7]
            faults[fault] += 1
            worker = workers[victim := chance.randrange(len(workers))]
            assert [each.poll() for each in workers] == [None] * len(workers)
            if fault == "restart":
                server.crash()
            elif fault == "pause":
                worker.send_signal(signal.SIGSTOP)
                time.sleep(chance.choice((0.5, 3)))  # shorter or longer than the TTL
                worker.send_signal(signal.SIGCONT)
            else:
                worker.send_signal(signal.SIGKILL if fault == "kill" else signal.SIGTERM)
                worker.wait(PATIENCE)
                workers[victim] = start(server.endpoint, styles[victim])
        work.join(4 * PATIENCE)
        done = [int(number) for number in (tmp_path / "done").read_text().split()]
        print(f"{len(set(done))} done, {len(done) - len(set(done))} repeated, {work.depth()}, {dict(faults)}")
        assert set(done) == {n for n in range(JOBS) if n % 100 != 50}
        assert [job.id for job in work.dead()] == ids[50::100]
