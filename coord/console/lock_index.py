"""Keeps the lock graph up to date from a watch, because reading it from the server lists every key in the store."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import batched
from typing import Final

from coord import KeyValue, aio
from coord.console.key_ranges import KeyRange
from coord.console.listing import skipping_queues
from coord.errors import PermissionDenied
from coord.recipes._base.keys import wait_queue_of
from coord.recipes.locks.graph import is_doubtful, may_contend
from coord.types import EventKind, LockGraph, LockState, LockWait, WatchEvent

_CONCURRENCY: Final = 100


class LockIndex:
    """The keys of all holders and waiters.

    Attributes:
        complete: False until the initial scan has finished. Until then, only locks that changed are known.
    """

    def __init__(self, client: aio.Client) -> None:
        self._client = client
        self._items: dict[bytes, KeyValue] = {}
        self._deleted: set[bytes] = set()  # deleted during the scan, whose result may still contain them
        self._graph: LockGraph | None = None
        self._cycles: list[tuple[LockWait, ...]] = []
        self._revision = 0
        self.complete = False

    async def scan(self, ranges: Iterable[KeyRange]) -> None:
        """Add the contenders that existed before the watch began. `ranges` are those that the user may read."""
        try:
            self._add(await self._read_through_leases())
        except PermissionDenied:  # a restricted user may not be able to inspect all leases
            for keys in ranges:
                with suppress(PermissionDenied):
                    self._add(await self._read_range(keys))

        self._deleted.clear()
        self.complete = True

    async def _read_through_leases(self) -> list[KeyValue]:
        """Read all contenders without listing the store. Unlike `inventory`, this has no time limit."""
        client = self._client
        lease_ids = await client.lease.list()
        leases = await _read_all(lease_ids, partial(client.lease.time_to_live, keys=True, timeout=None))

        keys = [key for lease in leases for key in lease.keys if may_contend(key)]
        items = await _read_all(keys, partial(client.get, timeout=None))
        return [item for item in items if item is not None and wait_queue_of(item)]

    async def _read_range(self, keys: KeyRange) -> list[KeyValue]:
        """Read the contenders in a range. The watch reports what changes between the pages."""
        return [item async for item in skipping_queues(self._client, keys) if wait_queue_of(item)]

    def _add(self, items: Iterable[KeyValue]) -> None:
        """Add the result of a scan. Whatever the watch has reported meanwhile takes precedence."""
        scanned = {item.key: item for item in items if item.key not in self._deleted}
        self._items = scanned | self._items
        self._graph = None

    def apply(self, event: WatchEvent) -> None:
        """Record an event, if it may concern a lock."""
        item = event.item
        if event.kind is EventKind.PUT and wait_queue_of(item):
            self._items[item.key] = item
        else:
            # The key was deleted, or overwritten with something that is not a contender.
            if not self.complete:
                self._deleted.add(item.key)
            if self._items.pop(item.key, None) is None:
                return  # the graph has not changed

        self._graph = None
        self._revision = item.mod_revision

    @property
    def graph(self) -> LockGraph:
        """The current graph."""
        if self._graph is None:
            graph = LockGraph.from_items(self._items.values(), self._revision)
            self._graph = replace(graph, locks=tuple(map(self._with_stored_name, graph.locks)))
            self._cycles = [cycle for cycle in self._graph.cycles() if not is_doubtful(cycle)]
        return self._graph

    @property
    def cycles(self) -> list[tuple[LockWait, ...]]:
        """The certain deadlocks in `graph`. The others are left to the findings, which explain the doubt."""
        _ = self.graph  # also computes the cycles, if the graph has changed
        return self._cycles

    def _with_stored_name(self, lock: LockState) -> LockState:
        """Undo the escapes in a name that is not valid UTF-8, with which it would be the name of another lock."""
        if "\\" not in lock.name or (queue_id := wait_queue_of(self._items[lock.contenders[0].key])) is None:
            return lock
        return replace(lock, name=queue_id.name.decode("utf-8", "surrogateescape"))


async def _read_all[N, T](names: Sequence[N], read: Callable[[N], Awaitable[T]]) -> list[T]:
    """Call `read` for each name, with a limited number of calls at a time."""
    results: list[T] = []
    for batch in batched(names, _CONCURRENCY):
        results += await asyncio.gather(*map(read, batch))
    return results
