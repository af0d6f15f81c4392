"""How the CPU time of an operation grows with the number of waiters, instances, fields, jobs or keys."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import coord
from benchmarks.measuring import SERVERS, Figure, Run, Sample
from coord.ops import Delete, Put
from tests.support.servers import ServerProcess, running
from tests.support.stored_jobs import store_jobs, store_keys

SIZE = Figure("n", "count")
SMALL = Figure("CPU at n / 10", "ms")
LARGE = Figure("CPU at n", "ms")
GROWTH = Figure("growth", "factor")

TIMEOUT = 300
IDLE_SHARE = 0.1  # of a core


@dataclass
class Trial:
    """One workload at one size, on a server of its own. `setup` fills the store, and `cost` is the result."""

    server: ServerProcess
    setup: coord.Client
    stack: AsyncExitStack
    cost: float = 0.0

    def connect(self) -> coord.aio.Client:
        client = coord.aio.connect(self.server.endpoint, timeout=TIMEOUT)
        self.stack.push_async_callback(client.close)
        return client

    def start(self, work: Awaitable[object]) -> None:
        self.stack.callback(asyncio.ensure_future(work).cancel)

    def cpu_seconds(self) -> float:
        server_clock = ~self.server.pid << 3 | 2  # as from clock_getcpuclockid; psutil counts in steps of 10 ms
        return time.process_time() + time.clock_gettime(server_clock)

    async def settle(self) -> None:
        """Wait for background work to finish, for up to ten seconds."""
        for _ in range(50):
            before = self.cpu_seconds()
            await asyncio.sleep(0.2)
            if self.cpu_seconds() - before < 0.2 * IDLE_SHARE:
                return

    @asynccontextmanager
    async def measuring(self, operations: float) -> AsyncIterator[None]:
        await self.settle()
        before = self.cpu_seconds()
        yield
        self.cost = 1000 * (self.cpu_seconds() - before) / operations


type Workload = Callable[[Trial, int], Awaitable[None]]


async def hand_over(trial: Trial, n: int, *, permits: int) -> None:
    clients, guards = [trial.connect() for _ in range(10)], asyncio.Queue[coord.aio.Guard]()

    async def wait(number: int) -> None:
        client = clients[number % len(clients)]
        guards.put_nowait(await (client.lock("l") if permits == 1 else client.semaphore("s", permits)).acquire())

    for number in range(n + permits):
        trial.start(wait(number))
        await clients[0].get("pace")
    async with trial.measuring(40):
        held = [await guards.get() for _ in range(permits)]
        for number in range(40):
            await held.pop(0).release()
            trial.start(wait(number))
            held.append(await guards.get())
        await trial.settle()
    await trial.stack.aclose()  # while the guards are referenced


def instance(number: int) -> Put:
    return Put(b"coord/services/s/i%d" % number, b'{"address":"host-%d.invalid:80"}' % number)


async def pick_sticky(trial: Trial, n: int, *, familiar: bool = False) -> None:
    store_keys(trial.setup, map(instance, range(n)))
    keys = [f"user-{number}" for number in range(100)]
    async with trial.connect().discover("s", balance="sticky") as view:
        for key in keys if familiar else keys[:1]:
            await view.pick(key)
        async with trial.measuring(len(keys)):
            for key in keys:
                await view.pick(key)


async def replace_instance(trial: Trial, n: int) -> None:
    store_keys(trial.setup, map(instance, range(n)))
    async with trial.connect().discover("s") as view:
        changes = view.changes()
        for _ in range(n):
            await anext(changes)
        await view.pick()
        async with trial.measuring(50):
            for number in range(50):
                trial.setup.txn().then(Delete(instance(number).key), instance(n + number)).commit()
                await anext(changes)
                await anext(changes)
                await view.pick()


async def register(trial: Trial, n: int) -> None:
    client = trial.connect()
    registrations = [client.register("s", f"host-{number}.invalid:80") for number in range(n + 20)]
    await asyncio.gather(*(each.open() for each in registrations[:n]))
    async with trial.measuring(20):
        for each in registrations[n:]:
            await each.open()
    await client.close()


async def change_field(trial: Trial, n: int, *, outside: bool) -> None:
    store_keys(trial.setup, (Put(b"app/field-%d" % number, b"100") for number in range(n)))
    client = trial.connect()
    async with client.config("app/", report=False) as config:
        await config.update({"field-0": -1})
        changes = config.changes()
        await anext(changes)
        async with trial.measuring(10):
            for number in range(10):
                await (client.put("app/field-0", str(number)) if outside else config.update({"field-0": number}))
                await anext(changes)


async def process_job(trial: Trial, n: int, *, state: str) -> None:
    store_jobs(trial.setup, "q", n, state)
    queue = trial.connect().queue("q")
    async with trial.measuring(100):
        for _ in range(100):
            await queue.put("x")
            async with queue.take():
                pass


async def compete(trial: Trial, n: int) -> None:
    queue, done = trial.connect().queue("q"), asyncio.Queue[Any]()
    await queue.pause()
    await queue.put_many(range(400))
    for _ in range(n):
        trial.start(trial.connect().queue("q").consume(done.put).run())
    async with trial.measuring(400):
        await queue.resume()
        for _ in range(400):
            await done.get()


async def inspect(trial: Trial, n: int, *, state: str, call: Callable[[coord.aio.Client], Awaitable[object]]) -> None:
    async def write() -> None:
        for _ in range(20):
            await client.put("elsewhere", "")

    client = trial.connect()
    await call(client)  # for its imports
    store_jobs(trial.setup, "q", n, state)
    async with trial.measuring(10):
        for _ in range(10):
            await asyncio.gather(call(client), write())


async def scan(trial: Trial, n: int) -> None:
    store_keys(trial.setup, (Put(b"data/%07d" % number, b"x") for number in range(n)))
    async with trial.measuring(n / 1000):
        for number, _ in enumerate(trial.setup.scan("data/")):
            if not number:
                trial.setup.put("elsewhere", "")


WORKLOADS: dict[str, tuple[int, Workload]] = {
    "lock: a handover and an arrival, with n waiters": (1000, partial(hand_over, permits=1)),
    "semaphore of 10: a handover and an arrival, with n waiters": (300, partial(hand_over, permits=10)),
    "a `sticky` pick among n instances": (5000, pick_sticky),
    "the same with a key that the view has seen": (5000, partial(pick_sticky, familiar=True)),
    "a pick after one of n instances is replaced": (5000, replace_instance),
    "a registration in a client that has n": (2000, register),
    "updating one of n fields": (10_000, partial(change_field, outside=False)),
    "following a `put` of one of n fields": (10_000, partial(change_field, outside=True)),
    "put, take and acknowledge, with n ready jobs": (50_000, partial(process_job, state="ready")),
    "put, take and acknowledge, after n finished jobs": (50_000, partial(process_job, state="finished")),
    "a job that n workers compete for": (100, compete),
    "`lock_graph()` and 20 writes, with n ready jobs": (
        50_000,
        partial(inspect, state="ready", call=coord.aio.Client.lock_graph),
    ),
    "`doctor()` and 20 writes, after n finished jobs": (
        50_000,
        partial(inspect, state="finished", call=coord.aio.Client.doctor),
    ),
    "1,000 keys of a scan of n, after a write": (200_000, scan),
}


def measure(run: Run) -> None:
    for name, (size, workload) in WORKLOADS.items():
        run.compare(name, {name: partial(growth_of, workload, run.size(size))}, rounds=1)


def growth_of(workload: Workload, n: int) -> Sample:
    small, large = (asyncio.run(cost_of(workload, size)) for size in (n // 10, n))
    return {SIZE: n, SMALL: small, LARGE: large, GROWTH: large / small}


async def cost_of(workload: Workload, n: int) -> float:
    with (
        running(SERVERS["coord"], flags=["--unsafe-no-fsync"]) as server,
        coord.connect(server.endpoint, timeout=TIMEOUT) as setup,
    ):
        async with AsyncExitStack() as stack, asyncio.timeout(TIMEOUT):
            trial = Trial(server, setup, stack)
            await workload(trial, n)
    return trial.cost
