"""The server's limits, made so small that a few hundred keys reach them, and the check that it keeps to them.

Work is counted here, as records read from or written to the database, because code that forgets to slice its work would
also forget to report it.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import importlib
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final
from unittest import mock

import lmdb

from coord.server.member.boot import LogSizes
from coord.server.member.member import Member
from coord.server.storage.backend import LmdbBackend
from tests.simulation.members.loop import World, require

SMALL: Final[dict[str, object]] = {
    "runtime.steps.STEP": 8,
    "runtime.scheduler.TURN_BUDGET": 16,
    "storage.backend.CHUNK": 8,
    "machine.txn._DELETED_PER_STEP": 4,
    "machine.ranges.SLICE": 8,
    "machine.ranges.LARGE": 8,
    "mvcc.store.BATCH": 8,
    "mvcc.store.SLICE": 8,
    "mvcc.store._LARGEST_BATCH": 8,
    "mvcc.watchers.QUEUE_RESPONSES": 8,
    "mvcc.watchers.QUEUE_BYTES": 8 << 10,
    "mvcc.watchers.BYTES_PER_RESPONSE": 2 << 10,
    "member.boot.LogSizes": functools.partial(LogSizes, 64 << 10, 64 << 10),
    "member.raft_driver.MESSAGE_BYTES": 2 << 10,
    "snapshot.parts.PART_BYTES": 4 << 10,
}
"""Constants below `coord.server`, and their values in the simulator."""

RECORDS_PER_TURN: Final = 100
UNFLUSHED_BYTES: Final = 1 << 30


def check_turn(member: Member, records: int) -> None:
    require(records <= RECORDS_PER_TURN, f"one turn of the loop handled {records} records")
    unflushed = member.backend.pending_bytes  # type: ignore[union-attr]  # it has a disk
    require(unflushed <= UNFLUSHED_BYTES, f"{unflushed} bytes wait for a flush")


@contextlib.contextmanager
def installed(world: World) -> Iterator[None]:
    """Shrink the limits, count the work on the running loop, and close a process's databases when it ends."""

    def charge(units: int) -> None:
        if world.running is not None:
            world.running.work += units

    def counted(method: Callable[..., Any]) -> Callable[..., Any]:
        def call(backend: LmdbBackend, bucket: object, key: object, *value: bytes) -> Any:
            charge(len(key) if isinstance(key, list | tuple) else 1)
            return method(backend, bucket, key, *value)

        return call

    def scan(*arguments: Any, real: Any = LmdbBackend.scan, **options: Any) -> Iterator[object]:
        return (charge(1) or pair for pair in real(*arguments, **options))  # type: ignore[func-returns-value]  # counts

    def open_database(*arguments: Any, real: Any = lmdb.open, **options: Any) -> Any:
        assert world.running is not None
        return world.running.resources.enter_context(real(*arguments, **options))

    with contextlib.ExitStack() as stack:
        for owner, name, value in _replacements():
            stack.enter_context(mock.patch.object(owner, name, value))
        for name in ("get", "get_many", "put", "delete"):
            stack.enter_context(mock.patch.object(LmdbBackend, name, counted(getattr(LmdbBackend, name))))
        stack.enter_context(mock.patch.object(LmdbBackend, "scan", scan))
        # HTTP/2 slices its input by time. It also serves the proxies, which have no `Environment`.
        stack.enter_context(mock.patch("coord.server.http2.perf_counter", _virtual_time))
        stack.enter_context(mock.patch.object(lmdb, "open", open_database))
        yield


def _virtual_time() -> float:
    return asyncio.get_running_loop().time()


@functools.cache
def _replacements() -> list[tuple[object, str, object]]:
    """`SMALL` for the modules that define the constants, and for those that import them."""
    found: list[tuple[object, str, object]] = []
    for path, value in SMALL.items():
        module, _, name = f"coord.server.{path}".rpartition(".")
        real = getattr(importlib.import_module(module), name)
        users = [user for key, user in sys.modules.items() if key.startswith("coord.server.")]
        found += [(user, name, value) for user in users if getattr(user, name, None) is real]
    return found
