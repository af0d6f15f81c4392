"""Picks the instance for a request.

A pick narrows the available instances in this order:

1. The tags are strict. If they have shares, the values are tried in the order of `Route.ranked_values`.
2. Excluded instances are never picked.
3. Ejected instances are the last resort, so the requests of a broken canary go to the stable version.
4. The caller's zone is preferred while one of its instances remains.
5. The key decides, or else the strategy.

A pick for a shard skips all that, and looks up who has announced it.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Collection, Mapping, Sequence, Sized
from contextlib import suppress
from typing import Final, NamedTuple

from coord._core import fork
from coord._core.route import Route
from coord.errors import NoInstances
from coord.recipes._base.views.snapshot import RangeSnapshot
from coord.recipes.registry.balance import Balance
from coord.recipes.registry.ejections import Ejections
from coord.recipes.registry.instance import Instance
from coord.recipes.registry.panic_mode import NONE_RETAINED

_REDRAWS: Final = 8
"""How often a pick draws again after an excluded instance, before it searches."""


class _Pool(NamedTuple):
    """Instances that are equally welcome, and the state of the strategy for them."""

    instances: Sequence[Instance]
    balance: Balance

    def choose(self, key: bytes | None, load: Mapping[bytes, Sized], exclude: Collection[bytes]) -> Instance | None:
        """Return an instance that is not excluded, if there is one."""
        instances, balance = self
        if not instances:
            return None
        chosen = balance.choose(instances, key, load)
        if not exclude or chosen.key not in exclude:
            return chosen

        # A key must get its second choice, to which its later requests go once the first is ejected.
        for _ in range(_REDRAWS if key is None else 0):
            if (chosen := balance.choose(instances, key, load)).key not in exclude:
                return chosen

        others = [instance for instance in instances if instance.key not in exclude]
        return balance.copy().choose(others, key, load) if others else None


class _Subset:
    """The instances with the same values of some metadata.

    Attributes:
        preferred: Those that are not ejected: first in the caller's zone, and then anywhere.
        last_resort: All of them.
    """

    def __init__(self, instances: Sequence[Instance], ejected: Collection[bytes], balance: Balance) -> None:
        working = [instance for instance in instances if instance.key not in ejected] if ejected else instances
        self.preferred = [_Pool(working, balance.copy())]
        if balance.zone is not None:
            local = [instance for instance in working if instance.zone == balance.zone]
            self.preferred.insert(0, _Pool(local, balance.copy()))
        self.last_resort = _Pool(instances, balance.copy())


class _Index:
    """Finds subsets and owners without a search. Each table is built by the first pick that needs it."""

    def __init__(self, usable: Mapping[bytes, Instance], ejected: Collection[bytes], balance: Balance) -> None:
        self._usable = usable
        self._ejected = ejected
        self._balance = balance
        self._groups: dict[tuple[str, ...], dict[tuple[str | None, ...], list[Instance]]] = {}  # by names and values
        self._subsets: dict[tuple[tuple[str, ...], tuple[str, ...]], _Subset] = {}
        self._owners: dict[int, dict[int, list[Instance]]] | None = None  # by number of shards, and then by shard

    def choose(self, route: Route, load: Mapping[bytes, Sized], exclude: Collection[bytes]) -> Instance | None:
        """Return the instance for a request without a shard, if there is one."""
        subsets = []
        for values in route.ranked_values(self._balance.rng):
            if subset := self._subsets.get((route.names, values)) or self._build(route.names, values):
                subsets.append(subset)
                for pool in subset.preferred:
                    if chosen := pool.choose(route.key, load, exclude):
                        return chosen

        for subset in subsets:
            if chosen := subset.last_resort.choose(route.key, load, exclude):
                return chosen
        return None

    def _build(self, names: tuple[str, ...], values: tuple[str, ...]) -> _Subset | None:
        """Create and keep a subset, if it has instances. A name such as "host" has thousands that no pick asks for."""
        if names not in self._groups:
            self._groups[names] = self._divide(names)
        if not (instances := self._groups[names].get(values)):
            return None

        subset = self._subsets[names, values] = _Subset(instances, self._ejected, self._balance)
        return subset

    def _divide(self, names: tuple[str, ...]) -> dict[tuple[str | None, ...], list[Instance]]:
        groups: dict[tuple[str | None, ...], list[Instance]] = {}
        if not names:
            groups[()] = list(self._usable.values())
        else:
            for instance in self._usable.values():
                groups.setdefault(tuple(map(instance.metadata.get, names)), []).append(instance)
        return groups

    def owner(self, shard_hash: int, exclude: Collection[bytes], retained: Collection[bytes]) -> Instance | None:
        """Return an instance that has announced a key's shard. There are two while an announcement is late."""
        if self._owners is None:
            owners: dict[int, dict[int, list[Instance]]] = {}
            for key, instance in self._usable.items():
                if key not in retained:  # its lease has ended, and with it its shards
                    for number in instance.shards:
                        owners.setdefault(instance._shard_count, {}).setdefault(number, []).append(instance)
            self._owners = owners

        for count, by_number in self._owners.items():
            for instance in by_number.get(shard_hash % count, ()):
                if not exclude or instance.key not in exclude:
                    return instance
        return None


class _Candidates(NamedTuple):
    """What a picker has derived from `snapshot`, `retained` and its number of `failures`."""

    snapshot: RangeSnapshot[Instance] | None = None
    retained: Mapping[bytes, Instance] = NONE_RETAINED
    failures: int = 0
    usable: Mapping[bytes, Instance] = frozendict()  # sorted by key
    tables: _Index | None = None
    until: float = math.inf  # when the next ejection ends


class Picker:
    """Picks instances for a view, tracking ejections and active requests. Thread-safe.

    A signal handler or a finalizer may call any method in the middle of another, so the state of the picker, its
    strategy and its ejections is valid after every step.
    """

    def __init__(self, service: str, balance: Balance, tags: Mapping[str, str] = frozendict()) -> None:
        self._service = service
        self._tags = tags  # the view's own filter, which only error messages need
        self._balance = balance
        self._ejections = Ejections()
        self._lock = threading.RLock()
        self._load: dict[bytes, list[None]] = {}  # an item for each call in progress: unlike `+=`, `append` is atomic
        self._failures = 0
        self._candidates = _Candidates()
        self._generation = fork.generation()  # not `reset_in_child`, whose weak reference can swallow an interrupt

    def _reset_if_forked(self) -> None:
        """Forget the parent's threads and requests. With its random state, all children would pick alike."""
        if self._generation != fork.generation():
            self._lock = threading.RLock()
            self._load = {}
            self._balance.reseed()
            self._generation = fork.generation()

    def pick(
        self,
        snapshot: RangeSnapshot[Instance],
        retained: Mapping[bytes, Instance],
        route: Route,
        now: float,
        *,
        exclude: Collection[bytes] = (),
        counted: bool,
    ) -> Instance:
        """Choose among the registered instances in `snapshot`, and the vanished ones that panic mode has `retained`.

        If `counted`, the request counts as active until `done` is called.

        Raises:
            NoInstances: If no instance is available.
            UsageError: If the strategy requires a key and none is given.
        """
        # Build the snapshot's cached contents before taking our lock. That takes the mirror's lock, whose holder may be
        # waiting for ours in a finalizer.
        snapshot._copy()

        self._reset_if_forked()
        with self._lock:
            index = self._current_index(snapshot, retained, now)
            if route.shard is None:
                chosen = index.choose(route, self._load, exclude)
            else:
                chosen = index.owner(route.shard, exclude, retained)
            if chosen is None:
                raise self._no_instances(route, excludes=bool(exclude))

            if counted:
                self._load.setdefault(chosen.key, []).append(None)
            return chosen

    def _no_instances(self, route: Route, *, excludes: bool) -> NoInstances:
        """Return an error that says what an instance would have needed."""
        what = f"{'other ' if excludes else ''}instance of {self._service!r}"
        if route.names or self._tags:
            wanted = [{**self._tags, **dict(zip(route.names, values, strict=True))} for values, _ in route.choices]
            what += f" with the metadata {' or '.join(map(str, wanted))}"
        if route.shard is not None:
            has_shards = any(instance._shard_count for instance in self._candidates.usable.values())
            what += " that owns the shard" if has_shards else " that was registered with shards="
        return NoInstances(f"no {what} is available; `coord services` shows what is registered", service=self._service)

    def done(self, instance: Instance) -> None:
        """Mark a counted request as finished. This takes no lock, because garbage collection calls it."""
        with suppress(LookupError):  # a signal handler has pruned the entry while the request was being counted
            self._load[instance.key].pop()

    def failed(self, instance: Instance, now: float) -> None:
        """Record a failed call."""
        self._reset_if_forked()
        with self._lock:
            self._ejections.failed(instance.key, now)
            self._failures += 1

    def _current_index(
        self, snapshot: RangeSnapshot[Instance], retained: Mapping[bytes, Instance], now: float
    ) -> _Index:
        """Return the instances to choose among. The same object is returned until they may have changed."""
        cached = self._candidates
        failures = self._failures  # read once, so that a failure reported during this call invalidates the result
        changed = snapshot is not cached.snapshot or retained is not cached.retained
        if cached.tables is not None and not changed and failures == cached.failures and now < cached.until:
            return cached.tables

        usable = cached.usable
        if changed:
            instances = _with_retained(snapshot._copy(), retained)
            usable = {key: instances[key] for key in sorted(instances) if instances[key].available}

            # Forget the load of instances that are gone and have no request in progress.
            for key in list(self._load):
                if key not in instances and not self._load.get(key):
                    self._load.pop(key, None)

        index = _Index(usable, self._ejections.ejected(usable, now), self._balance)
        self._candidates = _Candidates(
            snapshot=snapshot,
            retained=retained,
            failures=failures,
            usable=usable,
            tables=index,
            until=self._ejections.next_end(now),
        )
        return index


def _with_retained(
    registered: Mapping[bytes, Instance], retained: Mapping[bytes, Instance]
) -> Mapping[bytes, Instance]:
    """Add the instances that panic mode retains, unless a registered one has taken their address."""
    if not retained:
        return registered

    addresses = {instance.address for instance in registered.values()}
    kept = {key: instance for key, instance in retained.items() if instance.address not in addresses}
    return {**kept, **registered}
