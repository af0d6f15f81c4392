"""Threads and tasks use the recipes at random while Python switches and collects as often as it can.

``python -m tests.e2e.client.threads_program URL SEED SECONDS`` prints the problems that it finds. The seed chooses the
operations; the schedule of the threads cannot be repeated.
"""

from __future__ import annotations

import asyncio
import faulthandler
import gc
import itertools
import linecache
import logging
import os
import random
import re
import sys
import threading
import time
import traceback
from collections import defaultdict, deque
from contextlib import suppress
from functools import partial
from typing import Any

import coord
from coord._core.coroutines import run_blocking
from coord._core.error_groups import TRANSIENT
from coord.errors import LeaseLost, NoInstances, NotOwner, WaitTimeout
from tests.e2e.support.either import Block, callback, connect, done, on_loop, sleep
from tests.support.waiting import PATIENCE, until

PACKAGE = os.path.dirname(coord.__file__)
COPIES = re.compile(r"(tuple|list|dict|copy)\(")

problems: list[str] = []
completed: list[str] = []
owners = defaultdict[str, dict[object, Any]](dict)
numbers = itertools.count(1)
sums: list[int] = []
put: set[int] = set()
handled: set[int] = set()
keepers: list[Any] = []
hoard: list[object] = []
over = threading.Event()


def report(error: BaseException | None) -> None:
    problems.append("".join(traceback.format_exception(error)))


class Errors(logging.Handler):
    def handle(self, record: logging.LogRecord) -> bool:
        problems.append(self.format(record))
        return True


def switch_in_collection(phase: str, info: object) -> None:
    """Let other threads run where a finalizer could, above all while a container is being copied."""
    if phase == "stop":
        if len(hoard) > 50_000:
            hoard.clear()
        hoard.extend((info, {}, {}, (phase,), (phase, phase)))  # an object from a free list would start no collection
    elif (frame := sys._getframe().f_back) and frame.f_code.co_filename.startswith(PACKAGE):
        if COPIES.search(linecache.getline(frame.f_code.co_filename, frame.f_lineno or 0)):
            time.sleep(0.01)
        elif threading.current_thread().name == "coord-keeper":
            hoard.extend({} for _ in range(80))  # the whole free list, where a failure costs most


async def own(name: str, guard: Any, limit: int = 1) -> None:
    owners[name][token := object()] = guard
    try:
        if sum(each.remaining() > 0 for each in list(owners[name].values())) > limit:
            problems.append(f"{name} has too many owners")
        await sleep(0.002)
    finally:
        del owners[name][token]


def on_lost(guard: Any) -> None:
    if vars(guard).setdefault("told", token := object()) is not token:
        problems.append("on_lost was called twice")


async def handle(job: Any) -> None:
    handled.add(job.item)
    await own(f"job {job.id}", job)


class Actors:
    """The operations of the threads or tasks that share one client."""

    view: Any
    registration: Any

    def __init__(self, client: Any, seed: str) -> None:
        self.client = client
        self.choose = random.Random(seed).choice
        self.shared = deque[Any](maxlen=1)
        self.queue = client.queue("jobs", backoff=0, max_attempts=1000)

    def options(self) -> dict[str, Any]:
        choices: dict[str, Any] = {"ttl": [10, 20], "timeout": [0, 0.05, 0.5], "max_hold": [None, 0.01, 5]}
        return {"on_lost": on_lost} | {name: self.choose(values) for name, values in choices.items()}

    async def lock(self) -> None:
        async with Block(self.choose([self.client.lock, self.client.rlock])("a", **self.options())) as held:
            self.shared.append(held)
            await own("a", held)

    async def free_locks(self) -> None:
        async with Block(self.client.locks(f"free{next(numbers)}", f"free{next(numbers)}", **self.options())):
            pass

    async def meddle(self) -> None:
        for held in list(self.shared):
            held.extend(self.choose([0.01, 5]))
            await done(self.choose([held.release, partial(held.put, "key"), partial(held.lost.wait, 0.05)])())

    async def semaphore(self) -> None:
        async with Block(self.client.semaphore("permits", 3, **self.options())) as held:
            await own("permits", held, 3)

    async def election(self) -> None:
        async with Block(self.client.election("leader").lead(timeout=0.1)) as leader:
            await own("leader", leader)

    async def lose(self) -> None:
        async with Block(self.client.lock(f"lost{next(numbers)}", ttl=17, on_lost=on_lost)) as held:
            await done(self.client.delete(held.key))
            await done(held.put("key"))

    async def count(self) -> None:
        sums.append(await done(self.client.counter("sum").add()))

    async def enqueue(self) -> None:
        await done(self.queue.put(number := next(numbers)))
        put.add(number)

    async def register(self) -> None:
        async with Block(self.client.register("web", f"127.0.0.2:{next(numbers)}")):
            await done(self.registration.update(weight=self.choose([1, 2, 3])))

    async def pick(self) -> None:
        async with Block(self.view.picked()) as instance:
            self.view.failed(instance)

    async def act(self) -> None:
        operations = [self.lock, self.free_locks, self.meddle] * 3
        operations += [self.semaphore, self.election, self.lose, self.count, self.enqueue, self.register, self.pick]
        while not over.is_set():
            operation = self.choose(operations)
            with suppress(*TRANSIENT, WaitTimeout, LeaseLost, NotOwner, NoInstances):
                await operation()
                completed.append(operation.__name__)
            await sleep(0)


async def use_client(url: str, seed: str, size: int) -> None:
    async with Block(connect(url)) as client:
        keepers.append(client._backend.keeper)
        processes = Actors(client, seed)
        async with (
            Block(client.register("web", f"127.0.0.1:{size}")) as processes.registration,
            Block(client.discover("web")) as processes.view,
        ):
            worker = processes.queue.consume(callback(handle), concurrency=2).start()
            for number in range(20):  # a dict that is mostly holes is copied in a safer way
                await done(client.lock(f"kept{size}-{number}", ttl=600, max_hold=600).acquire())
            if on_loop():
                await asyncio.gather(*(processes.act() for _ in range(size)))
            else:
                for thread in [start(run_blocking, processes.act()) for _ in range(size)]:
                    thread.join()
            await done(processes.queue.join(PATIENCE))
            assert worker.running
        with coord.connect(url) as judge:  # while the client is open, so that its leases still exist
            names = (b"a/", b"free", b"permits/", b"leader/")
            until(lambda: not any(each.key.startswith(names) for each in judge.scan(b"")), "no key is left")


def start(run: Any, coroutine: object) -> threading.Thread:
    thread = threading.Thread(target=run, args=[coroutine], daemon=True)
    thread.start()
    return thread


def disturb(seed: int, seconds: float) -> None:
    interval = sys.getswitchinterval()
    thresholds = gc.get_threshold()
    rng = random.Random(seed)
    sys.setswitchinterval(1e-6)
    gc.freeze()
    gc.callbacks.append(switch_in_collection)
    end = time.monotonic() + seconds
    while time.monotonic() < end and not problems:
        gc.set_threshold(rng.choice([1, 1, 1, 2, 3, 5]), 5, 50)
        for keeper in keepers:  # an idle keeper races with nothing
            keeper.check_keys()
        time.sleep(0.002)
    gc.callbacks.remove(switch_in_collection)
    gc.set_threshold(*thresholds)
    sys.setswitchinterval(interval)


def main(url: str, seed: int, seconds: float) -> None:
    faulthandler.enable()
    faulthandler.dump_traceback_later(seconds + 3.5 * PATIENCE, exit=True)
    logging.getLogger().addHandler(Errors(logging.ERROR))
    threading.excepthook = lambda failure: report(failure.exc_value)
    sys.unraisablehook = lambda failure: report(failure.exc_value)
    clients = [
        start(run, use_client(url, f"{seed} {size}", size)) for run, size in ((run_blocking, 10), (asyncio.run, 4))
    ]
    until(lambda: len(set(completed)) > 7 or problems, "the recipes have been imported")
    disturb(seed, seconds)
    over.set()
    until(lambda: problems or not any(each.is_alive() for each in clients), "all calls return", 5 * PATIENCE)
    assert not problems, problems[0]
    assert len(set(sums)) == len(sums), "the counter returned a value twice"
    assert put <= handled, "a job was lost"
    until(lambda: threading.active_count() == 1, "no thread is left")
    print(len(completed), "operations")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]))
