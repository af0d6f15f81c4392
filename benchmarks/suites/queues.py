"""One asyncio worker with an empty handler, compared with other job libraries. Every store syncs every write."""

import asyncio
import logging
import statistics
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from functools import partial
from importlib.metadata import version
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import psycopg

import coord
from benchmarks import programs
from benchmarks.measuring import Figure, Run, Sample
from benchmarks.processes import Child
from tests.support.postgres import running_postgres

JOBS = 2000
SECONDS = 2.0
ITEM = "x" * 100

ENQUEUE_ALONE = Figure("enqueue, 1 task", "per second", higher_is_better=True)
ENQUEUE_TOGETHER = Figure("enqueue, 32 tasks", "per second", higher_is_better=True)


class Library(NamedTuple):
    """Enqueues one job, and runs a worker with a given concurrency."""

    put: Callable[[], Awaitable[object]]
    work: Callable[[int], Coroutine[Any, Any, object]]


@asynccontextmanager
async def coord_queue(endpoint: str, ran: Callable[[], None]) -> AsyncIterator[Library]:
    async def handle(_job: object) -> None:
        ran()

    async with coord.aio.connect(endpoint) as client:
        queue = client.queue(uuid.uuid4().hex)
        yield Library(partial(queue.put, ITEM), lambda slots: queue.consume(handle, concurrency=slots).run())


@asynccontextmanager
async def procrastinate_queue(url: str, ran: Callable[[], None]) -> AsyncIterator[Library]:
    import procrastinate

    app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=url))

    async def handle(item: str) -> None:
        ran()

    task = app.task(name="job")(handle)
    reset_database(url)
    async with app.open_async():
        await app.schema_manager.apply_schema_async()
        yield Library(
            partial(task.defer_async, item=ITEM),
            lambda slots: app.run_worker_async(concurrency=slots, delete_jobs="always"),
        )


@asynccontextmanager
async def pgqueuer_queue(url: str, ran: Callable[[], None]) -> AsyncIterator[Library]:
    import asyncpg
    from pgqueuer import AsyncpgPoolDriver, PgQueuer, Queries

    async def handle(_job: object) -> None:
        ran()

    async def work(slots: int) -> None:
        app = PgQueuer.from_asyncpg_pool(pool)
        app.entrypoint("job")(handle)
        # It requires at least twice as many handlers as jobs in a batch.
        await app.qm.run(batch_size=max(1, slots // 2), max_concurrent_tasks=max(2, slots))

    reset_database(url)
    async with asyncpg.create_pool(url) as pool:
        queries = Queries(AsyncpgPoolDriver(pool))
        await queries.install()
        yield Library(partial(queries.enqueue, "job", ITEM.encode()), work)


@asynccontextmanager
async def saq_queue(url: str, ran: Callable[[], None]) -> AsyncIterator[Library]:
    import saq

    async def handle(_context: object, item: str) -> None:
        ran()

    queue = saq.Queue.from_url(url, name=uuid.uuid4().hex)
    await queue.connect()
    yield Library(
        partial(queue.enqueue, "job", item=ITEM, ttl=-1),
        lambda slots: saq.Worker(queue, functions=[("job", handle)], concurrency=slots).start(),
    )


def reset_database(url: str) -> None:
    with psycopg.connect(url) as database:
        database.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")


async def enqueue(library: Library, _runs: asyncio.Queue[float], jobs: int, *, tasks: int) -> float:
    async def produce() -> None:
        for _ in range(jobs // tasks):
            await library.put()

    started = time.monotonic()
    await asyncio.gather(*(produce() for _ in range(tasks)))
    return jobs // tasks * tasks / (time.monotonic() - started)


async def drain(library: Library, runs: asyncio.Queue[float], jobs: int, *, slots: int) -> float:
    await enqueue(library, runs, jobs, tasks=20)
    worker = asyncio.create_task(library.work(slots))
    first = last = await runs.get()
    done = 0
    while done < jobs - 1 and last < first + SECONDS and not worker.done():
        last, done = await runs.get(), done + 1
    return done / (last - first)


async def wake(library: Library, runs: asyncio.Queue[float], jobs: int) -> float:
    worker, delays = asyncio.create_task(library.work(4)), list[float]()
    await asyncio.sleep(1)
    while len(delays) <= jobs // 100 and not worker.done():
        started = time.monotonic()
        await library.put()
        delays.append(await runs.get() - started)
        await asyncio.sleep(0.05)
    return 1000 * statistics.median(delays)


WORKLOADS: dict[Figure, Callable[..., Awaitable[float]]] = {
    **{
        Figure(f"concurrency {n}", "jobs per second", higher_is_better=True): partial(drain, slots=n)
        for n in (1, 16, 64)
    },
    ENQUEUE_ALONE: partial(enqueue, tasks=1),
    ENQUEUE_TOGETHER: partial(enqueue, tasks=32),
    Figure("wake an idle worker", "ms"): wake,
}


def measure(run: Run) -> None:
    run.versions |= {name: version(name) for name in ("procrastinate", "pgqueuer", "saq")}
    run.versions |= {"PostgreSQL": programs.postgres_version(), "Redis": programs.redis_version()}
    with (
        programs.coord_or_etcd("bundled") as endpoint,
        running_postgres(durable=True) as postgres,
        programs.redis(synced=True) as redis,
    ):
        libraries = {
            "coord": partial(coord_queue, endpoint),
            "procrastinate": partial(procrastinate_queue, f"postgresql://{postgres}/postgres"),
            "pgqueuer": partial(pgqueuer_queue, f"postgresql://{postgres}/postgres"),
            "SAQ on Redis": partial(saq_queue, f"redis://{redis}"),
        }
        for figure in WORKLOADS:
            subjects = {name: partial(in_child, figure, each, run.size(JOBS)) for name, each in libraries.items()}
            run.compare(figure.label, subjects, rounds=3)


def in_child(figure: Figure, connect: Callable[..., Any], jobs: int) -> Sample:
    with Child(run_workload, figure, connect, jobs) as child:
        return {figure: child.receive()}


def run_workload(pipe: Connection, figure: Figure, connect: Callable[..., Any], jobs: int) -> None:
    async def main() -> None:
        runs = asyncio.Queue[float]()
        async with connect(lambda: runs.put_nowait(time.monotonic())) as library:
            pipe.send(await WORKLOADS[figure](library, runs, jobs))
            pipe.recv()  # the parent kills this process, which is faster than stopping the workers

    logging.disable(logging.WARNING)
    asyncio.run(main())
