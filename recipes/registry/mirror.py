"""The instances of a service, kept current by the read and the watch in `recipes/_base/views/mirror.py`.

The range of a service also holds its *drains*, records that take instances out of load balancing. An instance whose key
is gone can stay in use in two ways: it is *kept* for its TTL after an outage or a loss of the store's data, or
*retained* by panic mode if most instances have vanished together.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Any

from coord._backend.backend import Backend
from coord._core.keys import prefix_end
from coord._core.model import EventKind, KeyValue, WatchEvent
from coord.errors import CallTimeout
from coord.recipes._base.views.members import ChangeKind, MemberMirror, member_changes
from coord.recipes._base.views.snapshot import Pairs
from coord.recipes.registry.addresses import AddressIndex
from coord.recipes.registry.drain import DRAINS, Drain, parse_drain
from coord.recipes.registry.instance import LEAVING, Instance, from_json, parse_instance, service_prefix
from coord.recipes.registry.layouts import Layout
from coord.recipes.registry.panic_mode import PANIC_SECONDS, PanicMode


@dataclass(frozen=True, slots=True)
class InstanceChange:
    """A change to the instances of a service.

    Attributes:
        kind: JOINED, UPDATED or LEFT.
        instance: The instance after the change; its last known state if it left.
        revision: The revision at which the change was observed.
    """

    kind: ChangeKind
    instance: Instance
    revision: int


class InstanceMirror(MemberMirror[Instance, InstanceChange]):
    """The instances of a service, excluding those that are LEAVING or lack one of the `tags`.

    If the store loses its data, each missing instance is kept for its TTL, within which it registers again. So is
    one that expires around the end of an outage: a frozen etcd expires the leases as soon as it continues.

    Attributes:
        drains: The drains, by key.
        from_file: True while the instances come from a state file and the server has not responded yet.
    """

    def __init__(
        self,
        backend: Backend,
        service: str,
        panic_mode: PanicMode | None = None,
        tags: Mapping[str, str] = frozendict(),
        layout: Layout = "coord",
    ) -> None:
        start = service_prefix(service, layout)
        super().__init__(backend, start, prefix_end(start), "the registered instances")

        self._service = service
        self._layout: Layout = layout
        self._tags = tags.items()
        self._panic_mode = panic_mode or PanicMode(0)
        self.drains: dict[bytes, Drain] = {}
        self._addresses = AddressIndex()
        self._kept_until: dict[bytes, float] = {}
        self._expired: dict[tuple[str, str], tuple[Instance, float]] = {}  # by service and address; oldest first
        self._available: tuple[object, tuple[Instance, ...]] = (None, ())
        self.from_file = False

    def replace(self, items: Iterable[KeyValue], revision: int) -> list[InstanceChange]:
        """Replace all instances and drains."""
        items = list(items)
        self.drains = {item.key: drain for item in items if (drain := self._parse_drain(item))}
        self._drain_retained()

        # The missing instances get the value None, which removes them, unless they stay in use.
        stored = {item.key: self._load(item) for item in items if item.key not in self.drains}
        missing = {key: instance for key, instance in self._addresses.instances.items() if key not in stored}
        still_in_use = self._keep(missing)
        return self._update({**dict.fromkeys(missing), **still_in_use, **stored}, revision)

    def _keep(self, missing: Mapping[bytes, Instance]) -> dict[bytes, Instance]:
        """Return the instances that stay in use although a read did not find them, and record until when."""
        now = self._backend.now()
        data_lost = self.cluster_reset

        kept_until: dict[bytes, float] = {}
        for key, instance in missing.items():
            if key in self._kept_until:
                kept_until[key] = self._kept_until[key]
            elif data_lost:
                kept_until[key] = now + instance._ttl
        self._kept_until = kept_until

        return {key: _as_kept(missing[key]) for key in kept_until}

    def _keep_deleted(self, key: bytes) -> Instance | None:
        """Return the instance of a deleted key, if a recent outage may have kept it from renewing its lease."""
        instance = self._addresses.instances.get(key)  # not if it has deregistered, which other layouts do not show
        if instance is None or instance.superseded or self._layout != "coord":
            return None

        until = self._backend.outage_ended_at + instance._ttl
        if until <= self._backend.now():
            return None
        self._kept_until[key] = until
        return _as_kept(instance)

    async def _step(self, deadline: float | None) -> list[InstanceChange]:
        """Wait for the next changes. Also drop each kept instance once its time to register again is over."""
        # While the server is unreachable, no instance can register again, so none is dropped before the next read.
        if not self._kept_until or not self._since:  # `_since` is 0 while a read is pending
            return await super()._step(deadline)

        next_expiry = min(self._kept_until.values())
        now = self._backend.now()
        if next_expiry <= now:
            expired = [key for key, end in self._kept_until.items() if end <= now]
            self._kept_until = {key: end for key, end in self._kept_until.items() if end > now}
            return self._update(dict.fromkeys(expired), self.revision)

        until = next_expiry if deadline is None else min(next_expiry, deadline)
        try:
            return await super()._step(until)
        except CallTimeout:
            if self._backend.now() < next_expiry:  # the caller's deadline has passed
                raise
            return []

    def apply(self, events: Iterable[WatchEvent], revision: int) -> list[InstanceChange]:
        """Apply the events of one revision. A change to the drains can affect every instance."""
        stored: dict[bytes, Instance | None] = {}
        drains_changed = False
        for event in events:
            key = event.item.key
            is_put = event.kind is EventKind.PUT
            drain = self._parse_drain(event.item)
            if drain is None:
                self._kept_until.pop(key, None)
                stored[key] = self._load(event.item) if is_put else self._keep_deleted(key)
                continue

            drains_changed = True
            if is_put:
                self.drains[key] = drain
            else:
                self.drains.pop(key, None)

        if drains_changed:
            self._drain_retained()
            all_instances = {**self._values, **stored}
            stored = {}
            for key, instance in all_instances.items():
                stored[key] = None if instance is None else self._apply_drains(instance)
        return self._update(stored, revision)

    def _update(self, stored: Mapping[bytes, Instance | None], revision: int) -> list[InstanceChange]:
        """Apply new values, where None is a deletion, and update which instances are superseded at their addresses."""
        return super()._update(self._addresses.update(stored), revision)

    def _parse_drain(self, item: KeyValue) -> Drain | None:
        if self._layout != "coord":
            return None
        return parse_drain(item)

    def _apply_drains(self, instance: Instance) -> Instance:
        """Return the instance with `drained` set according to the current drains."""
        drained = any(drain.covers(instance) for drain in self.drains.values())
        if drained == instance.drained:
            return instance
        return replace(instance, drained=drained)

    def _drain_retained(self) -> None:
        """Apply the current drains to the instances that panic mode remembers."""
        with self._lock:
            self._panic_mode.update(self._apply_drains)

    def restore(self, state: Any, revision: int) -> None:
        """Use the instances of a state file until the first read."""
        instances = [from_json(record, self._service, self._layout) for record in state]
        self._update({instance.key: instance for instance in instances}, revision)
        self.from_file = True

    @property
    def available(self) -> tuple[Instance, ...]:
        """The `members` that take requests. The same object is returned until the members change."""
        members = self.members
        found_in, available = self._available
        if found_in is not members:
            available = tuple(instance for instance in members if instance.available)
            self._available = (members, available)  # one tuple, so that other threads see both or neither
        return available

    @property
    def size(self) -> int:
        """The number of `members`. Unlike those, it costs nothing after a change."""
        return len(self._values)

    def held_addresses(self) -> dict[tuple[str, str], float]:
        """Return the services and addresses that have not been given up, each with the seconds for which that holds.

        A caller that has nothing else may still try those. Any other address may belong to another application by now.
        """
        now = self._backend.now()
        with self._lock:
            expired = [(self._apply_drains(instance), until - now) for instance, until in self._expired.values()]
        known = [*expired, *((instance, math.inf) for instance in self.members)]
        return {(one.service, one.address): left for one, left in known if left > 0 and not one.drained}

    @property
    def retained(self) -> Mapping[bytes, Instance]:
        """The instances that panic mode keeps in use, by key."""
        with self._lock:
            return self._panic_mode.retained(self._backend.now())

    def _parse(self, item: KeyValue) -> Instance | None:
        instance = parse_instance(item, self._service, self._layout)
        if instance is None:
            return None
        return self._apply_drains(instance)

    def _is_visible(self, value: Instance) -> bool:
        return value.state != LEAVING and self._tags <= value.metadata.items()

    def _on_update(self, changed: Pairs[Instance], stored: Mapping[bytes, Instance | None]) -> None:
        """Tell panic mode which instances have vanished, except at the first read after a state file was loaded.

        `changed` has each visible instance before and after the update. `stored` has the new values, visible or not.
        """
        if self.from_file:  # instances that were only in the state file may have been gone for a long time
            self.from_file = False
            return

        # An instance that still has a stored value is only hidden, for example because it is LEAVING.
        removed = [before for before, after in changed if before and after is None]
        vanished = [instance for instance in removed if not stored[instance.key]]
        stored_keys = [key for key, instance in stored.items() if instance is not None]
        self._panic_mode.on_change(vanished, stored_keys, len(self._values), self._backend.now())
        self._record_expired(vanished, stored.values())

    def _record_expired(self, vanished: Iterable[Instance], stored: Iterable[Instance | None]) -> None:
        """Remember the vanished instances for as long as panic mode would, or until their address is used again."""
        now = self._backend.now()
        for instance in stored:
            if instance is not None:
                self._expired.pop((instance.service, instance.address), None)
        for instance in vanished:
            if not instance.superseded:
                self._expired[instance.service, instance.address] = (instance, now + PANIC_SECONDS)

        for place, _ in list(takewhile(lambda entry: entry[1][1] <= now, self._expired.items())):
            del self._expired[place]

    def _changes(self, changed: Pairs[Instance], revision: int) -> list[InstanceChange]:
        return member_changes(changed, InstanceChange, revision)


class OwnService(InstanceMirror):
    """An instance's mirror of its own service. Unless it needs the other instances, it has only the drains."""

    _reports_every_revision = True

    def __init__(self, backend: Backend, service: str, *, with_instances: bool) -> None:
        super().__init__(backend, service)
        if not with_instances:
            self._start += DRAINS
            self._end = prefix_end(self._start)


def _as_kept(instance: Instance) -> Instance:
    """Its shards have ended with its lease, and it must not outrank a new registration of the same address."""
    return replace(instance, revision=0, shards=())
