"""`consume` in processes that are stopped, paused and killed.

`start(url, style)` starts a process with two workers, for the queues "work" and "other". A job's item gives its number,
how many seconds its handler sleeps, and whether it then fails. A handler that succeeds appends the number to the file
"done". `grace` is how long running jobs may continue after SIGTERM.
"""

import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import coord
from tests.support.servers import ServerProcess, leader_of, running_cluster
from tests.support.waiting import PATIENCE, until

JOBS = int(os.environ.get("COORD_WORKER_JOBS", "1000"))

type Start = Callable[..., subprocess.Popen[bytes]]

PROGRAM = """
import asyncio, logging, os, sys, time
import coord

url, style, grace, ttl, journal = sys.argv[1:]
logging.disable()
done = os.open(journal, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
options = {"ttl": int(ttl), "max_attempts": 20, "backoff": 0.05}

def begin(job):
    open(f"{journal}.began.{job.item['number']}", "w").close()
    return job.item["seconds"]

def finish(job):
    if job.item["fails"]:
        raise ValueError(job.item["number"])
    os.write(done, b"%d " % job.item["number"])

def handle(job):
    time.sleep(begin(job))
    finish(job)

async def async_handle(job):
    await asyncio.sleep(begin(job))
    finish(job)

def consume(client, name, handler):
    return client.queue(name, **options).consume(handler, concurrency=16, grace=float(grace))

async def main():
    async with coord.aio.connect(url) as client:
        consume(client, "other", async_handle).start()
        await consume(client, "work", async_handle).run()

if style == "asyncio":
    asyncio.run(main())
else:
    consume(coord.connect(url), "other", handle).start()
    consume(coord.connect(url), "work", handle).run()
"""


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    started: list[subprocess.Popen[bytes]] = []

    def start(url: str, style: str, grace: float = 5, ttl: int = 2) -> subprocess.Popen[bytes]:
        arguments = url, style, str(grace), str(ttl), tmp_path / "done"
        started.append(subprocess.Popen([sys.executable, "-c", PROGRAM, *arguments]))
        return started[-1]

    yield start
    for worker in started:
        worker.kill()
        worker.wait()


def wait_for_two_handlers(folder: Path) -> None:
    """The queue's depth would not do: a worker that is stopped during a claim returns the jobs without running them."""
    until(lambda: len(list(folder.glob("done.began.*"))) == 2, "two handlers run")


@pytest.mark.parametrize("style", ["blocking", "asyncio"])
def test_sigterm_lets_jobs_finish_within_the_grace_period(
    fresh_server: Callable[[], ServerProcess], start: Start, tmp_path: Path, style: str
) -> None:
    server = fresh_server()
    with coord.connect(server.endpoint) as client:
        work = client.queue("work")

        # Job 0 takes an hour and outlasts the grace period. Job 1 takes a second.
        work.put_many({"number": n, "seconds": seconds, "fails": False} for n, seconds in enumerate((3600, 1)))
        worker = start(server.endpoint, style, grace=3, ttl=30)
        wait_for_two_handlers(tmp_path)

        worker.terminate()
        assert worker.wait(PATIENCE) == 128 + signal.SIGTERM

        assert (tmp_path / "done").read_text() == "1 "

        # Job 0 is ready again, without waiting for its lease to expire.
        assert work.depth().ready == 1
        assert work.depth().total == 1


@pytest.mark.parametrize("style", ["blocking", "asyncio"])
def test_sigterm_stops_all_workers_together(
    fresh_server: Callable[[], ServerProcess], start: Start, tmp_path: Path, style: str
) -> None:
    """One SIGTERM stops the workers of both queues. Their running jobs finish, and neither takes a new one."""
    server = fresh_server()
    with coord.connect(server.endpoint) as client:
        work = client.queue("work")
        other = client.queue("other")
        worker = start(server.endpoint, style, grace=PATIENCE, ttl=30)
        until(lambda: len(client.range("coord/queues/", prefix=True).items) == 2, "both workers are idle")

        work.put({"number": 0, "seconds": 2, "fails": False})
        other.put({"number": 1, "seconds": 3, "fails": False})
        wait_for_two_handlers(tmp_path)

        worker.terminate()

        # This job becomes due while the others finish, and must not be started.
        other.put({"number": 2, "seconds": 0, "fails": False}, delay=1)

        assert worker.wait(PATIENCE) == 128 + signal.SIGTERM
        assert (tmp_path / "done").read_text() == "0 1 "
        assert work.depth().total == 0
        assert other.depth().total == 1


def wait_for_depth(work: coord.Queue, left: int) -> None:
    until(lambda: work.depth().total <= left, "the workers make progress", 4 * PATIENCE)


@pytest.mark.slow
def test_exactly_the_failing_jobs_are_dead(server_kind: str, start: Start, tmp_path: Path) -> None:
    """Eight processes work through the jobs while they are killed, terminated and paused, and the leader crashes.

    Every sound job must be done at least once, exactly the failing ones must be dead, and no `unique_key` may stay
    reserved.
    """
    rng = random.Random(0)
    faults = Counter[str]()
    styles = ["blocking", "asyncio"] * 4
    with (
        running_cluster("bundled" if server_kind == "cluster" else server_kind) as members,
        coord.connect(url := ",".join(member.endpoint for member in members), timeout=PATIENCE) as client,
    ):
        work = client.queue("work")

        # Every hundredth job always fails.
        items = [{"number": n, "seconds": 0.5, "fails": n % 100 == 50} for n in range(JOBS)]
        with ThreadPoolExecutor(16) as pool:
            ids = list(pool.map(lambda item: work.put(item, unique_key=str(item["number"]), rerun=False), items))

        workers = [start(url, style) for style in styles]

        for left in range(JOBS - 1, 0, -max(150, JOBS // 42)):  # paced by progress, so that slow workers get to work
            wait_for_depth(work, left)
            fault = ("kill", "stop", "restart", "pause", "kill", "stop", "pause")[faults.total() % 7]
            faults[fault] += 1
            victim = rng.randrange(len(workers))
            worker = workers[victim]
            assert [process.poll() for process in workers] == [None] * len(workers)

            if fault == "restart":
                leader_of(members).crash()
            elif fault == "pause":
                worker.send_signal(signal.SIGSTOP)
                time.sleep(rng.choice((0.5, 3)))  # shorter or longer than the TTL
                worker.send_signal(signal.SIGCONT)
            else:
                worker.send_signal(signal.SIGKILL if fault == "kill" else signal.SIGTERM)
                worker.wait(PATIENCE)
                workers[victim] = start(url, styles[victim])

        work.join(4 * PATIENCE)
        done = [int(number) for number in (tmp_path / "done").read_text().split()]
        print(f"{len(set(done))} done, {len(done) - len(set(done))} repeated, {work.depth()}, {dict(faults)}")

        assert set(done) == {n for n in range(JOBS) if n % 100 != 50}
        assert {job.id for job in work.dead()} == set(ids[50::100])
        assert not client.range("coord/queues/work/unique/", prefix=True).items
