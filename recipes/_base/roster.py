"""Mirrors a range of keys in memory: members of a party, instances of a service, or the keys of a cache.

`RangeMirror` holds the newest state. One program updates it from the events of a watch, and any thread may read it.

`RangeMirror.seen` returns a `RangeSnapshot`, which never changes. Taking a snapshot copies nothing: the snapshot refers
to the mirror's dictionary and remembers the old value of each key that is overwritten afterwards. It makes a copy when
its contents are first asked for. So an event costs the same however many keys there are, and the difference between two
snapshots is found without comparing all keys.

This module does no I/O.
"""

from __future__ import annotations

import enum
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Generic, Protocol, TypeVar
from weakref import WeakSet

from coord._core.model import EventKind, KeyValue, WatchEvent

V = TypeVar("V")
C = TypeVar("C")


class Entry(Protocol):
    """A member or an instance that is stored under a key."""

    @property
    def key(self) -> bytes:
        """The key."""
        ...

    @property
    def revision(self) -> int:
        """Create revision of the key."""
        ...


E = TypeVar("E", bound=Entry)


class ChangeKind(enum.Enum):
    """What happened to a member or an instance."""

    JOINED = "joined"
    UPDATED = "updated"
    LEFT = "left"


class RangeState(Generic[V]):
    """The values of a range by key, exactly as stored at `revision`. It never changes."""

    def __init__(self, known: Mapping[bytes, V], revision: int) -> None:
        self.revision = revision
        self._known = known
        self._entries: tuple[V, ...] | None = None  # set when they are first asked for

    def __repr__(self) -> str:
        return f"<{type(self).__name__} revision={self.revision}: {dict(self.known)}>"

    @property
    def known(self) -> Mapping[bytes, V]:
        """All values by key."""
        return self._known

    @property
    def entries(self: RangeState[E]) -> tuple[E, ...]:
        """All values, oldest first."""
        if self._entries is None:
            self._entries = tuple(sorted(self.known.values(), key=by_age))
        return self._entries


class RangeMirror(ABC, Generic[V, C]):
    """The newest known state of a range of keys. See the module docstring."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._known: dict[bytes, V] = {}
        self._revision = 0
        self._generation = 0  # counts states; revisions go back if the cluster was restored from a backup
        self._newest: RangeSnapshot[V] | None = None
        self._snapshots: WeakSet[RangeSnapshot[V]] = WeakSet()  # those that are still in use

    # --- defined by subclasses

    @abstractmethod
    def _parse(self, item: KeyValue) -> V | None:
        """The value that is stored in a key; None if it is not valid."""

    @abstractmethod
    def _is_visible(self, value: V) -> bool:
        """False for a value that is stored and not shown, such as a member that has announced that it leaves."""

    @abstractmethod
    def _new_snapshot(self) -> RangeSnapshot[V]:
        """A snapshot of the newest state. Called with the lock held."""

    @abstractmethod
    def _changes(self, changed: Sequence[tuple[V | None, V | None]], revision: int) -> list[C]:
        """The changes to report, from pairs of the value before and after."""

    def _on_update(self, changed: Sequence[tuple[V | None, V | None]], stored: Mapping[bytes, V | None]) -> None:
        """Called with the lock held after an update.

        Args:
            changed: The visible changes as pairs of the value before and after.
            stored: What the updated keys hold now, None for a deleted key.
        """

    # --- reading and updating

    @property
    def seen(self) -> RangeState[V]:
        """A snapshot of the newest state."""
        with self._lock:
            if self._newest is None:
                snapshot = self._new_snapshot()
                self._newest = snapshot
                self._snapshots.add(snapshot)
            return self._newest

    def replace(self, items: Iterable[KeyValue], revision: int) -> list[C]:
        """Set the complete state at `revision`; returns what changed."""
        stored = {item.key: self._parse(item) for item in items}
        deleted = dict.fromkeys(self._known.keys() - stored.keys())
        return self._changes(self._update({**deleted, **stored}, revision), revision)

    def apply(self, events: Iterable[WatchEvent], revision: int) -> list[C]:
        """Apply the events of one revision; returns what changed."""
        stored = {event.item.key: self._parse(event.item) if event.kind is EventKind.PUT else None for event in events}
        return self._changes(self._update(stored, revision), revision)

    def _update(self, stored: Mapping[bytes, V | None], revision: int) -> list[tuple[V | None, V | None]]:
        with self._lock:
            self._newest = None  # first, so that a snapshot that nobody else uses is freed and need not be updated
            snapshots = list(self._snapshots)
            changed = []
            for key, value in stored.items():
                before = self._known.get(key)
                after = value if value is not None and self._is_visible(value) else None
                if before == after:
                    continue
                if after is None:
                    del self._known[key]
                else:
                    self._known[key] = after
                for snapshot in snapshots:
                    snapshot.remember(key, before, after)
                changed.append((before, after))
            self._revision = revision
            self._generation += 1
            self._on_update(changed, stored)
        return changed


class RangeSnapshot(RangeState[V]):
    """A state of a `RangeMirror`. It remembers what was overwritten since, and copies the rest only when needed."""

    def __init__(self, mirror: RangeMirror[V, C], generation: int, revision: int) -> None:
        super().__init__(MappingProxyType({}), revision)
        self._lock = mirror._lock
        self._current = mirror._known
        self._generation = generation
        self._old_values: dict[bytes, V | None] = {}  # of the keys that changed since; None if the key did not exist
        self._copied = False

    def remember(self, key: bytes, before: V | None, after: V | None) -> None:
        """Note that the mirror changes a key. Called with its lock held."""
        if self._old_values.setdefault(key, before) is None and after is None:
            del self._old_values[key]  # created and deleted since: otherwise short-lived keys would fill the memory

    @property
    def known(self) -> Mapping[bytes, V]:
        """All values by key. The first call makes the copy."""
        with self._lock:
            if not self._copied:
                copy: dict[bytes, V | None] = {**self._current, **self._old_values}
                self._known = {key: value for key, value in copy.items() if value is not None}
                self._copied = True
            return self._known

    def changes_until(self, after: RangeSnapshot[V]) -> list[tuple[V | None, V | None]]:
        """The changes up to a later snapshot of the same mirror, as pairs of the value before and after."""
        current, old, newer = self._current, self._old_values, after._old_values
        with self._lock:
            # A key that only the later snapshot remembers was created between the two, and deleted afterwards.
            return [(old.get(key), newer.get(key, current.get(key))) for key in old.keys() | newer.keys()]

    def precedes(self, other: RangeState[V]) -> bool:
        """True if `other` is a later snapshot of the same mirror, or this one."""
        return isinstance(other, RangeSnapshot) and other._lock is self._lock and self._generation <= other._generation


def changed_pairs(before: RangeState[E], after: RangeState[E]) -> list[tuple[E | None, E | None]]:
    """The values that differ between two states, as pairs of the value before and after; None if it did not exist."""
    if isinstance(before, RangeSnapshot) and isinstance(after, RangeSnapshot) and before.precedes(after):
        return before.changes_until(after)
    keys = {**before.known, **after.known}
    return [(before.known.get(key), after.known.get(key)) for key in keys]


def membership_changes(
    changed: Iterable[tuple[E | None, E | None]],
    content: Callable[[E], object],
    make: Callable[[ChangeKind, E], C],
) -> list[C]:
    """The changes to report: first who left, then who joined or was updated, each oldest first.

    Args:
        changed: Pairs of the value before and after.
        content: What counts as an update if it differs. A new lease after a loss creates the key again with the same
            content, which is no change.
        make: Makes the change that is returned.
    """
    left: list[E] = []
    present: list[tuple[ChangeKind, E]] = []
    for before, after in changed:
        if after is None:
            if before is not None:
                left.append(before)
        elif before is None:
            present.append((ChangeKind.JOINED, after))
        elif before is not after and content(before) != content(after):
            present.append((ChangeKind.UPDATED, after))
    present.sort(key=lambda each: by_age(each[1]))
    return [make(ChangeKind.LEFT, each) for each in sorted(left, key=by_age)] + [make(*each) for each in present]


def by_age(value: Entry) -> tuple[int, bytes]:
    """Sort key: oldest first."""
    return (value.revision, value.key)
