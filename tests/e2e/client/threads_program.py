"""Threads and tasks use the recipes at random while Python switches and collects as often as it can.

``python -m tests.e2e.client.threads_program URL SEED SECONDS`` prints the problems that it finds. The seed chooses the
operations; the schedule of the threads cannot be repeated.
"""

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
from tests.support.both_apis import as_async, as_callback, connect, on_loop, resolve, sleep
from tests.support.waiting import PATIENCE, until

PACKAGE = os.path.dirname(coord.__file__)
COPIES = re.compile(r"(tuple|list|dict|copy)\(")

problems: list[str] = []
completed: list[str] = []
owners = defaultdict[str, dict[object, Any]](dict)
numbers = itertools.count(1)
sums: list[int] = []
enqueued: set[int] = set()
handled: set[int] = set()
keepers: list[Any] = []
garbage: list[object] = []
stopping = threading.Event()


def report(error: BaseException | None) -> None:
    problems.append("".join(traceback.format_exception(error)))


class ErrorRecorder(logging.Handler):
    def handle(self, record: logging.LogRecord) -> bool:
        problems.append(self.format(record))
        return True


def switch_in_collection(phase: str, info: object) -> None:
    """Let other threads run where a finalizer could, above all while a container is being copied."""
    if phase == "stop":
        if len(garbage) > 50_000:
            garbage.clear()
        garbage.extend((info, {}, {}, (phase,), (phase, phase)))  # an object from a free list would start no collection
    elif (frame := sys._getframe().f_back) and frame.f_code.co_filename.startswith(PACKAGE):
        if COPIES.search(linecache.getline(frame.f_code.co_filename, frame.f_lineno or 0)):
            time.sleep(0.01)
        elif threading.current_thread().name == "coord-keeper":
            garbage.extend({} for _ in range(80))  # the whole free list, where a failure costs most


async def check_ownership(name: str, guard: Any, limit: int = 1) -> None:
    """Count as an owner of `name` for a moment, and report a problem if it has more than `limit` owners."""
    token = object()
    owners[name][token] = guard
    try:
        if sum(owner.remaining() > 0 for owner in list(owners[name].values())) > limit:
            problems.append(f"{name} has too many owners")
        await sleep(0.002)
    finally:
        del owners[name][token]


def on_lost(guard: Any) -> None:
    token = object()
    if vars(guard).setdefault("on_lost_called", token) is not token:  # atomic, unlike a test and an assignment
        problems.append("on_lost was called twice")


async def handle(job: Any) -> None:
    handled.add(job.item)
    await check_ownership(f"job {job.id}", job)


class Operations:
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
        create_lock = self.choose([self.client.lock, self.client.rlock])
        async with as_async(create_lock("a", **self.options())) as held:
            self.shared.append(held)
            await check_ownership("a", held)

    async def free_locks(self) -> None:
        async with as_async(self.client.locks(f"free{next(numbers)}", f"free{next(numbers)}", **self.options())):
            pass

    async def use_guard_of_another(self) -> None:
        for held in list(self.shared):
            held.extend(self.choose([0.01, 5]))
            call = self.choose([held.release, partial(held.put, "key"), partial(held.lost.wait, 0.05)])
            await resolve(call())

    async def semaphore(self) -> None:
        async with as_async(self.client.semaphore("permits", 3, **self.options())) as held:
            await check_ownership("permits", held, 3)

    async def election(self) -> None:
        async with as_async(self.client.election("leader").lead(timeout=0.1)) as leader:
            await check_ownership("leader", leader)

    async def lose(self) -> None:
        async with as_async(self.client.lock(f"lost{next(numbers)}", ttl=17, on_lost=on_lost)) as held:
            await resolve(self.client.delete(held.key))
            await resolve(held.put("key"))

    async def count(self) -> None:
        sums.append(await resolve(self.client.counter("sum").add()))

    async def enqueue(self) -> None:
        number = next(numbers)
        await resolve(self.queue.put(number))
        enqueued.add(number)

    async def register(self) -> None:
        async with as_async(self.client.register("web", f"127.0.0.2:{next(numbers)}")):
            await resolve(self.registration.update(weight=self.choose([1, 2, 3])))

    async def pick(self) -> None:
        async with as_async(self.view.picked()) as instance:
            self.view.failed(instance)

    async def run_at_random(self) -> None:
        operations = [self.lock, self.free_locks, self.use_guard_of_another] * 3
        operations += [self.semaphore, self.election, self.lose, self.count, self.enqueue, self.register, self.pick]

        while not stopping.is_set():
            operation = self.choose(operations)
            with suppress(*TRANSIENT, WaitTimeout, LeaseLost, NotOwner, NoInstances):
                await operation()
                completed.append(operation.__name__)
            await sleep(0)


async def use_client(url: str, seed: str, size: int) -> None:
    """Run `size` threads or tasks on one client until `stopping` is set."""
    async with as_async(connect(url)) as client:
        keepers.append(client._backend.keeper)
        operations = Operations(client, seed)
        async with (
            as_async(client.register("web", f"127.0.0.1:{size}")) as operations.registration,
            as_async(client.discover("web")) as operations.view,
        ):
            worker = operations.queue.consume(as_callback(handle), concurrency=2).start()
            for number in range(20):  # a dict that is mostly holes is copied in a safer way
                await resolve(client.lock(f"kept{size}-{number}", ttl=600, max_hold=600).acquire())

            if on_loop():
                await asyncio.gather(*(operations.run_at_random() for _ in range(size)))
            else:
                for thread in [start(run_blocking, operations.run_at_random()) for _ in range(size)]:
                    thread.join()

            await resolve(operations.queue.join(PATIENCE))
            assert worker.running

        with coord.connect(url) as observer:  # while the client is open, so that its leases still exist
            names = (b"a/", b"free", b"permits/", b"leader/")
            until(lambda: not any(item.key.startswith(names) for item in observer.scan(b"")), "no key is left")


def start(run: Any, coroutine: object) -> threading.Thread:
    thread = threading.Thread(target=run, args=[coroutine], daemon=True)
    thread.start()
    return thread


def force_switches(seed: int, seconds: float) -> None:
    """Make Python switch threads and collect garbage as often as it can, for a while."""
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
    logging.getLogger().addHandler(ErrorRecorder(logging.ERROR))
    threading.excepthook = lambda failure: report(failure.exc_value)
    sys.unraisablehook = lambda failure: report(failure.exc_value)

    clients = [
        start(run, use_client(url, f"{seed} {size}", size)) for run, size in ((run_blocking, 10), (asyncio.run, 4))
    ]
    until(lambda: len(set(completed)) > 7 or problems, "the recipes have been imported")

    force_switches(seed, seconds)
    stopping.set()
    until(lambda: problems or not any(thread.is_alive() for thread in clients), "all calls return", 5 * PATIENCE)

    assert not problems, problems[0]
    assert len(set(sums)) == len(sums), "the counter returned a value twice"
    assert enqueued <= handled, "a job was lost"
    until(lambda: threading.active_count() == 1, "no thread is left")
    print(len(completed), "operations")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]))
