"""The instances that a view may pick, in tables that find those for a request without a search.

A table sorts the instances into pools by a label, such as the values of some tags, or a shard. The first pick that
needs a table builds it. From then on, a change moves only the instance that it concerns.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from functools import partial
from typing import Final

from coord._core.route import Route
from coord.recipes._base.views.snapshot import RangeSnapshot
from coord.recipes.registry.balance import Balance
from coord.recipes.registry.ejections import Ejected, Ejections
from coord.recipes.registry.instance import Instance, Report
from coord.recipes.registry.panic_mode import NONE_RETAINED
from coord.recipes.registry.pool import Pool

_MAX_TAG_TABLES: Final = 32
"""Each set of tag names has a table, and a gateway may take those names from its callers."""

_PREFERRED, _OTHER_ZONE, _EJECTED = range(3)
_ROUNDS: Final = ((_PREFERRED, _OTHER_ZONE), (_EJECTED,))
"""A pick tries all acceptable values of the tags in one round, before it begins the next."""


class _Table[Label: Hashable]:
    """Pools by label. None of them is empty."""

    def __init__(self, labels_of: Callable[[bytes, Instance], Iterable[Label]], new_pool: Callable[[], Pool]) -> None:
        self.pools: dict[Label, Pool] = {}
        self._labels_of = labels_of
        self._new_pool = new_pool
        self._places: dict[bytes, set[tuple[Label, int]]] = {}  # with the weight, whose change makes it a newcomer

    def update(self, key: bytes, instance: Instance | None) -> None:
        """Move an instance into the pools where it belongs now. It keeps its place in those where it stays."""
        old = self._places.pop(key, frozenset[tuple[Label, int]]())
        new: set[tuple[Label, int]] = set()
        if instance is not None:
            new = self._places[key] = {(label, instance.weight) for label in self._labels_of(key, instance)}

        for label, _ in old - new:
            self.pools[label].remove(key)
            if not self.pools[label].weights:
                del self.pools[label]
        for label, weight in new - old:
            if label not in self.pools:
                self.pools[label] = self._new_pool()
            self.pools[label].add(key, weight)

    def recount(self, key: bytes) -> None:
        """Notice that the load of an instance has changed."""
        for label, _ in self._places.get(key, ()):
            self.pools[label].recount(key)


class Candidates:
    """What a picker derives from the instances, their failures and their load. Not thread-safe.

    Attributes:
        touched: The instances that have failed, or whose load has changed, since `refresh`. Any thread may add one.
    """

    def __init__(self, balance: Balance, ejections: Ejections, load: dict[bytes, list[None]], report: Report) -> None:
        self.touched: dict[bytes, None] = {}  # not a set, whose `pop` stays slow once it has been large
        self._balance = balance
        self._load = load
        self._report = report
        self._counts: dict[bytes, int] = {}  # the load that the pools know of, unless it is 0
        self._new_pool = partial(Pool, balance, self._counts, OrderedDict())

        self._snapshot: RangeSnapshot[Instance] | None = None
        self._retained = NONE_RETAINED
        self._retained_keys: set[bytes] = set()  # for a table, which would form a cycle if it referred to `self`
        self._usable: dict[bytes, Instance] = {}
        self._copies: dict[bytes, Instance] = {}  # of those that have been picked since their last change
        self._ejected = Ejected(ejections)

        self._by_tags: dict[tuple[str, ...], _Table[tuple[tuple[str | None, ...], int]]] = {}  # by their names
        self._by_shard: tuple[_Table[int], _Table[tuple[int, int]]] | None = None

    def refresh(self, snapshot: RangeSnapshot[Instance], retained: Mapping[bytes, Instance], now: float) -> None:
        """Apply all that has happened since the last call."""
        touched = self.touched
        moved: set[bytes] = set()
        if snapshot is not self._snapshot or retained is not self._retained:
            moved.update(self._apply(snapshot, retained))
            touched.update(dict.fromkeys(moved))
        if now >= self._ejected.next_end:
            touched.update(dict.fromkeys(self._ejected.ended(now)))

        while touched:
            key, _ = touched.popitem()  # first, so that a request that ends meanwhile adds it again
            usable = key in self._usable
            if self._ejected.update(key, now, usable=usable):
                moved.add(key)

            count = len(self._load.get(key, ()))
            if not usable and not count:
                self._load.pop(key, None)
            if count != self._counts.get(key, 0):  # a request that has ended before the next pick changes nothing
                self._recount(key, count)
        if not moved:
            return

        moved.update(self._ejected.settle(len(self._usable)))
        for key in moved:
            for each in (*self._by_tags.values(), *(self._by_shard or ())):
                each.update(key, self._usable.get(key))

    def _recount(self, key: bytes, count: int) -> None:
        """Tell the pools about an instance's load."""
        if count:
            self._counts[key] = count
        else:
            del self._counts[key]
        for table in self._by_tags.values():
            table.recount(key)

    def _apply(self, snapshot: RangeSnapshot[Instance], retained: Mapping[bytes, Instance]) -> Iterable[bytes]:
        """Update the usable instances, and return those that may have changed."""
        changes: Mapping[bytes, Instance | None] | None = None
        if self._snapshot is not None and not retained and not self._retained:
            changes = snapshot._changes_since(self._snapshot)
        if changes is None:
            changes = dict.fromkeys([*self._usable, *self._load]) | _with_retained(snapshot._copy(), retained)
        self._snapshot = snapshot
        self._retained = retained
        self._retained_keys.clear()
        self._retained_keys.update(retained)

        for key, instance in changes.items():
            self._copies.pop(key, None)
            if instance is not None and instance.available:
                self._usable[key] = instance
            else:
                self._usable.pop(key, None)
        return changes

    def _build[Label: Hashable](self, labels_of: Callable[[bytes, Instance], Iterable[Label]]) -> _Table[Label]:
        table = _Table(labels_of, self._new_pool)
        for key, instance in self._usable.items():
            table.update(key, instance)
        return table

    def instance(self, key: bytes) -> Instance:
        """Return a usable instance as a caller gets it, so that its `failed` works."""
        copy = self._copies.get(key)
        if copy is None:
            copy = self._copies[key] = self._usable[key]._reporting_to(self._report)
        return copy

    def choose(self, route: Route, exclude: Collection[bytes]) -> bytes | None:
        """Return the key of the instance for a request without a shard, if there is one."""
        table = self._by_tags.get(route.names)
        if table is None:
            if len(self._by_tags) >= _MAX_TAG_TABLES:
                del self._by_tags[next(iter(self._by_tags))]
            labels_of = partial(_tag_labels, route.names, self._ejected, self._balance.zone)
            table = self._by_tags[route.names] = self._build(labels_of)

        ranked = route.ranked_values(self._balance.rng)
        for standings in _ROUNDS:
            for values in ranked:
                for standing in standings:
                    pool = table.pools.get((values, standing))
                    if pool is not None and (key := pool.choose(route.key, exclude)) is not None:
                        return key
        return None

    def owner(self, shard_hash: int, exclude: Collection[bytes]) -> bytes | None:
        """Return the key of an instance that has announced a shard. There are two while an announcement is late."""
        by_count, by_shard = self._shard_tables()
        owners = [
            key
            for count in by_count.pools
            if (pool := by_shard.pools.get((count, shard_hash % count)))
            for key in pool.weights
            if key not in exclude
        ]
        return min(owners, default=None)

    @property
    def has_shards(self) -> bool:
        """Whether any usable instance was registered with shards."""
        by_count, _ = self._shard_tables()
        return bool(by_count.pools)

    def _shard_tables(self) -> tuple[_Table[int], _Table[tuple[int, int]]]:
        """Return the instances by their total number of shards, and by that number and each shard that they own."""
        if self._by_shard is None:
            by_count = self._build(lambda _, instance: [instance._shard_count] if instance._shard_count else [])
            self._by_shard = (by_count, self._build(partial(_shard_labels, self._retained_keys)))
        return self._by_shard


def _tag_labels(
    names: tuple[str, ...], ejected: Ejected, zone: str | None, key: bytes, instance: Instance
) -> Iterable[tuple[tuple[str | None, ...], int]]:
    if key in ejected.keys:
        standing = _EJECTED
    else:
        standing = _PREFERRED if zone in (None, instance.zone) else _OTHER_ZONE
    return [(tuple(map(instance.metadata.get, names)), standing)]


def _shard_labels(retained: Collection[bytes], key: bytes, instance: Instance) -> Iterable[tuple[int, int]]:
    if key in retained:  # its lease has ended, and with it its shards
        return []
    return [(instance._shard_count, number) for number in instance.shards]


def _with_retained(registered: dict[bytes, Instance], retained: Mapping[bytes, Instance]) -> dict[bytes, Instance]:
    """Add the instances that panic mode retains, unless a registered one has taken their address."""
    if not retained:
        return registered

    addresses = {instance.address for instance in registered.values()}
    kept = {key: instance for key, instance in retained.items() if instance.address not in addresses}
    return kept | registered
