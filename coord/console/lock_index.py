"""Keeps the lock graph up to date from a watch. Reading it from the server lists every key of the store."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from coord import aio
from coord.errors import PermissionDenied
from coord.types import EventKind, KeyValue, LockGraph, LockWait, WatchEvent

_SEMAPHORES: Final = b"coord/semaphores/"


class LockIndex:
    """The keys of all holders and waiters.

    Attributes:
        complete: False until the initial scan has finished. Until then, only locks that changed are known.
    """

    def __init__(self, client: aio.Client) -> None:
        self._client = client
        self._items: dict[bytes, KeyValue] = {}
        self._deleted: set[bytes] = set()  # during the scan, whose result may still contain them
        self._graph: LockGraph | None = None
        self._cycles: list[tuple[LockWait, ...]] = []
        self._revision = 0
        self.complete = False

    async def scan(self, prefixes: Iterable[bytes]) -> None:
        """Add the contenders that existed before the watch began."""
        complete = False
        with suppress(PermissionDenied):
            self._add([item async for item in self._client.scan(_SEMAPHORES)])
            inventory = await self._client.inventory(timeout=None)
            self._add(_items_of(inventory.graph))
            complete = inventory.complete
        for prefix in () if complete else prefixes:
            with suppress(PermissionDenied):
                self._add(_items_of(await self._client.lock_graph(prefix, timeout=None)))
        self._deleted.clear()
        self.complete = True

    def _add(self, items: Iterable[KeyValue]) -> None:
        self._items = {item.key: item for item in items if item.key not in self._deleted} | self._items
        self._graph = None

    def apply(self, event: WatchEvent) -> None:
        """Record an event, if it may concern a lock."""
        item = event.item
        names_lease = item.lease and item.key.rpartition(b"/")[2].startswith(b"%x" % item.lease)
        if event.kind is EventKind.PUT and (names_lease or item.key.startswith(_SEMAPHORES)):
            self._items[item.key] = item
        else:
            if not self.complete:
                self._deleted.add(item.key)
            if self._items.pop(item.key, None) is None:
                return
        self._graph, self._revision = None, item.mod_revision

    @property
    def graph(self) -> LockGraph:
        """The current graph."""
        if self._graph is None:
            self._graph = LockGraph.from_items(self._items.values(), self._revision)
            self._cycles = self._graph.cycles()
        return self._graph

    @property
    def cycles(self) -> list[tuple[LockWait, ...]]:
        """The deadlocks in `graph`."""
        _ = self.graph
        return self._cycles


def _items_of(graph: LockGraph) -> list[KeyValue]:
    contenders = (each for lock in graph.locks for each in lock.contenders)
    return [KeyValue(each.key, each.owner.raw, each.create_revision, lease=each.lease) for each in contenders]
