"""Queues, counters, rate limits and locks with up to 32 processes, compared with the same work in PostgreSQL."""

import time
import uuid
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import psycopg

import coord
from benchmarks import programs
from benchmarks.measuring import Figure, Run, Sample
from benchmarks.processes import Child
from tests.support.postgres import running_postgres

PROCESSES = (1, 8, 32)
SECONDS = 1.5
JOBS = 12_000  # more than either side can complete in that time
ITEM = "x" * 100
HOLD_SECONDS = 0.005

TABLES = """
DROP TABLE IF EXISTS jobs, counter;
CREATE TABLE jobs (id bigserial PRIMARY KEY, item text, taken bool DEFAULT false);
CREATE INDEX ON jobs (id) WHERE NOT taken;
CREATE TABLE counter AS SELECT 0::bigint AS value
"""
INCREMENT = "UPDATE counter SET value = value + 1 RETURNING value"
CLAIM = """
UPDATE jobs SET taken = true WHERE id = (SELECT id FROM jobs WHERE NOT taken ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED)
RETURNING id
"""

type Database = psycopg.Connection[Any]


class Workload(NamedTuple):
    """One operation on both sides.

    Attributes:
        recipe: Creates the recipe with a given name, and returns a function that performs the operation.
        sql: Performs the operation in PostgreSQL.
        jobs: The number of jobs that must be waiting beforehand.
        processes: The numbers of processes to measure it with.
    """

    recipe: Callable[[coord.Client, str], Callable[[], object]]
    sql: Callable[[Database], object]
    jobs: int = 0
    processes: tuple[int, ...] = PROCESSES


def complete_job(queue: coord.Queue[Any]) -> None:
    with queue.take(timeout=5):
        pass


def complete_row(database: Database) -> None:
    database.execute("DELETE FROM jobs WHERE id = %s", database.execute(CLAIM).fetchone())


def cycle_lock(lock: coord.Lock, hold: float = 0) -> None:
    with lock:
        if hold:
            time.sleep(hold)


def cycle_advisory_lock(database: Database, hold: float = 0) -> None:
    database.execute("SELECT pg_advisory_lock(1)")
    database.execute(INCREMENT)  # a fencing token
    if hold:
        time.sleep(hold)
    database.execute("SELECT pg_advisory_unlock(1)")


WORKLOADS = {
    "enqueue": Workload(
        lambda client, name: partial(client.queue(name).put, ITEM),
        lambda database: database.execute("INSERT INTO jobs (item) VALUES (%s)", [ITEM]),
    ),
    "take and acknowledge": Workload(
        lambda client, name: partial(complete_job, client.queue(name)), complete_row, JOBS
    ),
    "counter": Workload(lambda client, name: client.counter(name).add, lambda database: database.execute(INCREMENT)),
    "rate limit": Workload(
        lambda client, name: client.rate_limit(name, 10**6, per=1).acquire, lambda database: database.execute(INCREMENT)
    ),
    "lock": Workload(lambda client, name: partial(cycle_lock, client.lock(name)), cycle_advisory_lock),
    "lock held for 5 ms": Workload(
        lambda client, name: partial(cycle_lock, client.lock(name), HOLD_SECONDS),
        partial(cycle_advisory_lock, hold=HOLD_SECONDS),
        processes=(32,),
    ),
}


def measure(run: Run) -> None:
    run.versions |= {"psycopg": psycopg.__version__, "PostgreSQL": programs.postgres_version()}
    with programs.coord_or_etcd("bundled") as endpoint, running_postgres(durable=True) as address:
        url = f"postgresql://{address}/postgres"
        for workload in WORKLOADS:
            counts = WORKLOADS[workload].processes
            for processes in counts[:2] if run.quick else counts:
                figure = figure_of(workload, processes)
                subjects = {
                    "coord": partial(measure_coord, figure, endpoint, workload, processes),
                    "PostgreSQL": partial(measure_postgres, figure, url, workload, processes),
                }
                run.compare(figure.label, subjects, rounds=3)


def figure_of(workload: str, processes: int) -> Figure:
    noun = "process" if processes == 1 else "processes"
    return Figure(f"{workload}, {processes} {noun}", "per second", higher_is_better=True)


def measure_coord(figure: Figure, endpoint: str, workload: str, processes: int) -> Sample:
    name = uuid.uuid4().hex
    with coord.connect(endpoint) as client:
        client.queue(name).put_many([ITEM] * WORKLOADS[workload].jobs)
    return {figure: rate(processes, work_on_coord, endpoint, workload, name)}


def measure_postgres(figure: Figure, url: str, workload: str, processes: int) -> Sample:
    with psycopg.connect(url) as database:
        database.execute(TABLES)
        fill = "INSERT INTO jobs (item) SELECT %s FROM generate_series(1, %s)"
        database.execute(fill, [ITEM, WORKLOADS[workload].jobs])
    return {figure: rate(processes, work_on_postgres, url, workload)}


def rate(processes: int, work: Callable[..., None], *arguments: str) -> float:
    """Return the operations per second that the processes complete together."""
    with ExitStack() as stack:
        children = [stack.enter_context(Child(work, *arguments)) for _ in range(processes)]
        for child in children:
            child.receive()
        started = time.monotonic()
        for child in children:
            child.send(started + SECONDS)
        completed: int = sum(child.receive() for child in children)
        return completed / (time.monotonic() - started)


def work_on_coord(pipe: Connection, endpoint: str, workload: str, name: str) -> None:
    with coord.connect(endpoint) as client:
        repeat(pipe, WORKLOADS[workload].recipe(client, name))


def work_on_postgres(pipe: Connection, url: str, workload: str) -> None:
    with psycopg.connect(url, autocommit=True) as database:
        repeat(pipe, partial(WORKLOADS[workload].sql, database))


def repeat(pipe: Connection, operation: Callable[[], object]) -> None:
    """Warm up, repeat the operation until the deadline that the parent sends, and send the count."""
    operation()
    pipe.send("ready")
    deadline, completed = pipe.recv(), 0
    while time.monotonic() < deadline:
        operation()
        completed += 1
    pipe.send(completed)
    pipe.recv()  # closing the client would compete with the processes that are still working
