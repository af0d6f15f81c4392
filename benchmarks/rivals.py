"""The locks under comparison. Optional libraries are imported on use, so that a missing one affects only its lock."""

import logging
import os
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from importlib.metadata import version
from typing import NamedTuple

import psycopg

from benchmarks import programs
from coord import LocalServerNotice, connect
from tests.support.postgres import running_postgres

TTL = 10
POLL_SECONDS = 0.1  # redis-py's default
MODULES = ["coord.recipes._blocking.locks.lock", "redis", "kazoo.client", "filelock"]

type Lock = Callable[[], AbstractContextManager[object]]
"""Returns a context manager that holds the lock."""


class Rival(NamedTuple):
    """A lock implementation.

    Attributes:
        serve: Runs its server, and yields the address.
        connect: Opens a client for that address.
        versions: Returns the versions of the library and the server.
    """

    serve: Callable[[], AbstractContextManager[str]]
    connect: Callable[[str], AbstractContextManager[Lock]]
    versions: Callable[[], dict[str, str]] = dict


@contextmanager
def coord_lock(endpoint: str) -> Iterator[Lock]:
    with connect(endpoint) as client:
        yield lambda: client.lock("x", ttl=TTL)


@contextmanager
def local_lock(directory: str) -> Iterator[Lock]:
    os.environ.update(programs.local_settings(directory))
    warnings.simplefilter("ignore", LocalServerNotice)
    with connect() as client:
        yield lambda: client.lock("x", ttl=TTL)


@contextmanager
def redis_lock(address: str) -> Iterator[Lock]:
    import redis

    with redis.Redis.from_url(f"redis://{address}") as client:
        yield lambda: client.lock("x", timeout=TTL)


@contextmanager
def database() -> Iterator[str]:
    with running_postgres(durable=True) as address:
        url = f"postgresql://{address}/postgres"
        with psycopg.connect(url) as connection:
            connection.execute(
                "CREATE TABLE locks (name text PRIMARY KEY, owner int, fence bigint, expiry timestamptz)"
            )
            connection.execute("INSERT INTO locks VALUES ('x', NULL, 0, NULL)")
        yield url


@contextmanager
def row_lock(url: str) -> Iterator[Lock]:
    """A row with an owner, an expiry time and a fencing token, which waiters poll."""
    acquire = (
        f"UPDATE locks SET owner = pg_backend_pid(), fence = fence + 1, expiry = now() + interval '{TTL} s' "
        "WHERE name = 'x' AND (owner IS NULL OR expiry < now()) RETURNING fence"
    ).encode()

    @contextmanager
    def lock() -> Iterator[None]:
        while not connection.execute(acquire).rowcount:
            time.sleep(POLL_SECONDS)
        yield
        connection.execute("UPDATE locks SET owner = NULL WHERE name = 'x' AND owner = pg_backend_pid()")

    with psycopg.connect(url, autocommit=True) as connection:
        yield lock


@contextmanager
def advisory_lock(url: str) -> Iterator[Lock]:
    @contextmanager
    def lock() -> Iterator[None]:
        connection.execute("SELECT pg_advisory_lock(1)")
        yield
        connection.execute("SELECT pg_advisory_unlock(1)")

    with psycopg.connect(url, autocommit=True) as connection:
        yield lock


@contextmanager
def kazoo_lock(address: str) -> Iterator[Lock]:
    from kazoo.client import KazooClient

    logging.getLogger("kazoo").setLevel(logging.ERROR)  # ZooKeeper drops connections while it starts
    client = KazooClient(address, timeout=TTL)
    client.start()
    try:
        lock = client.Lock("/x")  # reused, because a new object sends a request to check its path
        yield lambda: lock
    finally:
        client.stop()
        client.close()


@contextmanager
def file_lock(directory: str) -> Iterator[Lock]:
    from filelock import FileLock

    lock = FileLock(f"{directory}/x")
    yield lambda: lock


def _etcd() -> dict[str, str]:
    return {"etcd": programs.etcd_version()}


def _redis() -> dict[str, str]:
    return {"redis-py": version("redis"), "Redis": programs.redis_version()}


def _postgres() -> dict[str, str]:
    return {"psycopg": version("psycopg"), "PostgreSQL": programs.postgres_version()}


def _zookeeper() -> dict[str, str]:
    return {"kazoo": version("kazoo"), "ZooKeeper": programs.zookeeper_version()}


RIVALS = {
    "coord": Rival(partial(programs.coord_or_etcd, "bundled"), coord_lock),
    "coord, local server": Rival(programs.local_server, local_lock),
    "coord on etcd": Rival(partial(programs.coord_or_etcd, "etcd37"), coord_lock, _etcd),
    "Redis, synced": Rival(partial(programs.redis, synced=True), redis_lock, _redis),
    "Redis, not synced": Rival(partial(programs.redis, synced=False), redis_lock, _redis),
    "PostgreSQL row": Rival(database, row_lock, _postgres),
    "PostgreSQL advisory": Rival(database, advisory_lock, _postgres),
    "kazoo on ZooKeeper": Rival(programs.zookeeper, kazoo_lock, _zookeeper),
    "filelock": Rival(programs.directory, file_lock, lambda: {"filelock": version("filelock")}),
}
