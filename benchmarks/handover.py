"""Time and requests per handover of a contended lock, compared with etcd's Go mutex.

All waiters queue up before the first release, and each releases immediately. The server counts the requests.
"""

from __future__ import annotations

import asyncio
import statistics
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

import coord
from benchmarks import places
from benchmarks.report import Line, ratios
from coord.recipes.locks.lock import AsyncLock
from tests.support import golang
from tests.support.servers import ServerProcess, running

NAME = "handover"
SIZES = (100, 1000)
WATCHES = {"coord": 2, "go": 1}  # per waiter: coord also watches its own key
SECONDS = 60.0


class HandOver(NamedTuple):
    """The average cost of one handover."""

    seconds: float
    requests: float  # of keys and values
    told: float  # events sent to watchers


class Counts(NamedTuple):
    """Return the server's counters since startup."""

    requests: float
    told: float
    watchers: float


def run(rounds: int) -> Iterator[Line]:
    """Return the report lines for 100 and 1000 waiters.

    Raises:
        ServerMissing: If etcd 3.4 is not installed.
        RuntimeError: If Go is not installed.
    """
    with running(places.ETCD) as server:
        try:
            program = golang.program("gopeer")
        except golang.GoMissing as missing:
            raise RuntimeError(str(missing)) from missing
        subjects: dict[str, Callable[[str, int], HandOver]] = {
            "coord": lambda name, waiters: asyncio.run(_ours(server, name, waiters)),
            "go": partial(_gos, program, server),
        }
        for size in SIZES:
            measured: dict[str, list[HandOver]] = {kind: [] for kind in subjects}
            for number in range(rounds):
                for kind in list(subjects)[:: 1 if number % 2 == 0 else -1]:
                    measured[kind].append(subjects[kind](f"/bench/{kind}/{size}/{number}", size))
            ours, theirs = measured["coord"], measured["go"]
            name = f"of a hand-over, {size} wait, coord : Go's mutex"
            yield Line(f"time {name}", ratios(*([each.seconds for each in side] for side in (ours, theirs))))
            note = f"coord: {_counted(ours)}; Go: {_counted(theirs)}"
            requests = ratios(*([each.requests for each in side] for side in (ours, theirs)))
            yield Line(f"requests {name}", requests, note=note)


def _counted(side: list[HandOver]) -> str:
    requests, told = (statistics.median(found) for found in zip(*(each[1:] for each in side), strict=True))
    return f"{requests:.2f} requests, {told:.2f} events"


async def _ours(server: ServerProcess, name: str, waiters: int) -> HandOver:
    async with coord.aio.connect(server.endpoint) as client:
        lock = client.lock(name, ttl=600)
        held = await lock.acquire()
        tasks = [asyncio.create_task(_turn(lock)) for _ in range(waiters)]
        before = await asyncio.to_thread(_all_wait, server, waiters * WATCHES["coord"])
        began = time.perf_counter()
        await held.release()
        await asyncio.gather(*tasks)
        return _each(before, _counts(server), time.perf_counter() - began, waiters)


async def _turn(lock: AsyncLock) -> None:
    held = await lock.acquire()
    await held.release()


def _gos(program: Path, server: ServerProcess, name: str, waiters: int) -> HandOver:
    words = [str(program), "crowd", server.endpoint, name, str(waiters)]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        before = _all_wait(server, waiters * WATCHES["go"])
        said, _ = process.communicate("\n", timeout=SECONDS)
        return _each(before, _counts(server), float(said), waiters)


def _each(before: Counts, after: Counts, seconds: float, waiters: int) -> HandOver:
    return HandOver(
        seconds / waiters, (after.requests - before.requests) / waiters, (after.told - before.told) / waiters
    )


def _all_wait(server: ServerProcess, watchers: int) -> Counts:
    """Wait for the given number of watchers, and return the counters.

    Raises:
        RuntimeError: If that number is not reached in time.
    """
    until = time.monotonic() + SECONDS
    while (found := _counts(server)).watchers != watchers:
        if time.monotonic() > until:
            raise RuntimeError(f"{found.watchers} watchers instead of {watchers}")
        time.sleep(0.05)
    return found


def _counts(server: ServerProcess) -> Counts:
    with urllib.request.urlopen(f"{server.endpoint}/metrics", timeout=SECONDS) as answer:
        lines = answer.read().decode().splitlines()

    def total(name: str, label: str = "") -> float:
        return sum(float(line.rpartition(" ")[2]) for line in lines if line.startswith(name) and label in line)

    return Counts(
        total("grpc_server_started_total", 'grpc_service="etcdserverpb.KV"'),
        total("etcd_debugging_mvcc_events_total"),
        total("etcd_debugging_mvcc_watcher_total"),
    )
