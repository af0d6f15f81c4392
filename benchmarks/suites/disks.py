"""Locks, counters and enqueueing compared with Redis and PostgreSQL, on this disk and on a simulated slower one.

The workloads are those of the suites `locks`, `recipes` and `queues`. Every server runs twice, with and without the
delay, and the rounds alternate between them.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.metadata import version
from typing import NamedTuple

import psycopg

import coord
from benchmarks import programs, rivals, slow_disk
from benchmarks.measuring import Run, Sample
from benchmarks.suites import locks, queues, recipes
from tests.support.postgres import running_postgres

RECIPES = [("lock", 32), ("lock held for 5 ms", 32), ("counter", 1), ("counter", 32)]
"""The workloads of `recipes`, each with its number of processes."""

ENQUEUED_JOBS = {queues.ENQUEUE_ALONE: 400, queues.ENQUEUE_TOGETHER: queues.JOBS}
"""The workloads of `queues`, each with its number of jobs. A single task waits for the delay of every job."""

ROUNDS = 3

type Subjects = dict[str, Callable[[], Sample]]


class Servers(NamedTuple):
    """The addresses of the servers on one disk."""

    coord: str
    redis: str
    postgres: str


def delayed(subject: str) -> str:
    """Return the name of a subject on the slow disk."""
    return f"{subject}, +{slow_disk.DELAY_MILLISECONDS} ms"


def measure(run: Run) -> None:
    with slow_disk.compiled() as disk, serving({}) as fast, serving(disk.environment) as slow:
        check_delay(disk, slow)
        run.versions |= rivals.RIVALS["Redis, synced"].versions()
        run.versions |= rivals.RIVALS["PostgreSQL advisory"].versions()
        run.versions["saq"] = version("saq")

        with comparisons(run, fast) as on_fast_disk, comparisons(run, slow) as on_slow_disk:
            for title, subjects in on_fast_disk.items():
                delayed_subjects = {delayed(name): sample for name, sample in on_slow_disk[title].items()}
                run.compare(title, subjects | delayed_subjects, rounds=ROUNDS)


@contextmanager
def serving(environment: Mapping[str, str]) -> Iterator[Servers]:
    with (
        programs.coord_or_etcd("bundled", env=environment) as endpoint,
        programs.redis(synced=True, env=environment) as redis,
        running_postgres(durable=True, env=environment) as postgres,
    ):
        yield Servers(coord=endpoint, redis=redis, postgres=f"postgresql://{postgres}/postgres")


def check_delay(disk: slow_disk.SlowDisk, servers: Servers) -> None:
    """Raise unless the delay applies to all servers, because one that escaped it would distort the comparison."""
    import redis

    with coord.connect(servers.coord) as client:
        disk.check("coord", partial(client.put, "probe", "x"))

    with redis.Redis.from_url(f"redis://{servers.redis}") as store:
        disk.check("Redis", partial(store.incr, "probe"))

    with psycopg.connect(servers.postgres, autocommit=True) as database:
        database.execute(recipes.TABLES)
        disk.check("PostgreSQL", partial(database.execute, recipes.INCREMENT))


@contextmanager
def comparisons(run: Run, servers: Servers) -> Iterator[dict[str, Subjects]]:
    """Yield the subjects of each comparison by its title: first coord, and then the alternative."""
    with ExitStack() as stack:
        coord_lock = stack.enter_context(rivals.coord_lock(servers.coord))
        redis_lock = stack.enter_context(rivals.redis_lock(servers.redis))

        # The first acquisition is slower, because it connects and may create a session.
        locks.cycle(coord_lock, 1)
        locks.cycle(redis_lock, 1)

        found: dict[str, Subjects] = {}
        found[locks.CYCLE.label] = {
            "coord": partial(locks.cycle, coord_lock, locks.CYCLES),
            "Redis": partial(locks.cycle, redis_lock, locks.CYCLES),
        }

        for workload, processes in RECIPES:
            figure = recipes.figure_of(workload, processes)
            found[figure.label] = {
                "coord": partial(recipes.measure_coord, figure, servers.coord, workload, processes),
                "PostgreSQL": partial(recipes.measure_postgres, figure, servers.postgres, workload, processes),
            }

        coord_queue = partial(queues.coord_queue, servers.coord)
        saq_queue = partial(queues.saq_queue, f"redis://{servers.redis}")
        for figure, jobs in ENQUEUED_JOBS.items():
            found[figure.label] = {
                "coord": partial(queues.in_child, figure, coord_queue, run.size(jobs)),
                "SAQ on Redis": partial(queues.in_child, figure, saq_queue, run.size(jobs)),
            }
        yield found
