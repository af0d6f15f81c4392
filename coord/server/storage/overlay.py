"""Unflushed changes, layered over the data in LMDB."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from heapq import merge as merge_sorted

from coord.server.runtime.invariant import invariant
from coord.server.storage.backend import Pair


class Layer:
    """The written values and deleted keys in a bucket. No key is in both."""

    __slots__ = ("_sorted_length", "deleted", "keys", "values")

    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}
        self.deleted: set[bytes] = set()
        self.keys: list[bytes] = []  # every key ever written, in insertion order until a scan sorts them
        self._sorted_length = 0  # length of the sorted prefix of `keys`

    @property
    def has_changes(self) -> bool:
        return bool(self.values or self.deleted)

    def merge(self, newer: Layer) -> None:
        """Merge in a newer layer. That layer is not modified, because a scan may still be using it."""
        if self.deleted:
            self.deleted.difference_update(newer.values)
        self.values.update(newer.values)
        self.keys += newer.keys

        if newer.deleted:
            for key in newer.deleted:
                self.values.pop(key, None)
            self.deleted |= newer.deleted

    def keys_between(self, start: bytes, end: bytes | None) -> Iterator[bytes]:
        """Yield the written keys with start <= key < end in order, including duplicates and since-deleted keys."""
        order = self._sort()
        low = bisect_left(order, start)
        high = len(order) if end is None else bisect_left(order, end)
        return map(order.__getitem__, range(low, high))

    def _sort(self) -> list[bytes]:
        """Sort `keys` if any were added since the last call, and return them."""
        order = self.keys
        done = self._sorted_length
        if done >= len(order):
            return order

        # The store writes records in ascending order, so the sorted prefix usually stays unchanged.
        added = order[done:]
        overlaps_prefix = done > 0 and added[0] < order[done - 1]
        if overlaps_prefix or added != sorted(added):
            order.sort()
        self._sorted_length = len(order)
        return order


class BucketOverlay:
    """A bucket's unflushed changes, in three layers. Reads use the newest layer that has the key.

    Attributes:
        fresh: Changes since the last seal, possibly from a partially applied log entry.
        sealed: Changes from fully applied log entries.
        frozen: Changes being flushed. They stay readable until the read transaction sees the commit.
    """

    __slots__ = ("fresh", "frozen", "sealed")

    def __init__(self) -> None:
        self.fresh = Layer()
        self.sealed = Layer()
        self.frozen = Layer()

    @property
    def empty(self) -> bool:
        """True if the overlay contains no changes."""
        return not (self.fresh.has_changes or self.sealed.has_changes or self.frozen.has_changes)

    def put(self, key: bytes, value: bytes) -> None:
        """Set `key`."""
        fresh = self.fresh
        fresh.values[key] = value
        fresh.keys.append(key)
        if fresh.deleted:
            fresh.deleted.discard(key)

    def put_many(self, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Set each key to the value at the same position."""
        fresh = self.fresh
        fresh.values.update(zip(keys, values, strict=True))
        fresh.keys += keys
        if fresh.deleted:
            fresh.deleted.difference_update(keys)

    def delete(self, key: bytes) -> None:
        """Delete `key`, whether or not it exists."""
        self.fresh.values.pop(key, None)
        self.fresh.deleted.add(key)

    def find(self, key: bytes) -> tuple[bool, bytes | None]:
        """Return whether the overlay has a change for `key`, and the value (None if deleted)."""
        for layer in (self.fresh, self.sealed, self.frozen):
            value = layer.values.get(key)
            if value is not None:
                return True, value
            if layer.deleted and key in layer.deleted:
                return True, None
        return False, None

    def find_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values for `keys` in order, with None for keys that are not in the overlay.

        Raises:
            InvariantBroken: If a key is deleted.
        """
        # Each layer, from the newest, fills in the values that are still missing.
        values: list[bytes | None] = [None] * len(keys)
        for layer in (self.fresh, self.sealed, self.frozen):
            if layer.deleted:
                lost = [key for key, value in zip(keys, values, strict=True) if value is None and key in layer.deleted]
                invariant(not lost, "a requested key is deleted", keys=lost)
            if layer.values:
                get = layer.values.get
                values = [get(key) if value is None else value for key, value in zip(keys, values, strict=True)]
        return values

    def seal(self) -> None:
        """Move the fresh changes to the sealed layer."""
        # An unused sealed layer is replaced instead of merged into, which avoids copying the changes.
        if self.sealed.keys or self.sealed.deleted:
            self.sealed.merge(self.fresh)
        else:
            self.sealed = self.fresh
        self.fresh = Layer()

    def freeze(self) -> Layer:
        """Move the sealed changes to the frozen layer and return it. The flush must not modify it."""
        invariant(not self.frozen.has_changes, "a flush is already in progress")
        self.frozen = self.sealed
        self.sealed = Layer()
        return self.frozen

    def drop_frozen(self) -> None:
        """Drop the frozen changes, which the read transaction now sees."""
        if self.frozen.has_changes:
            self.frozen = Layer()

    def merged_with(self, stored: Iterator[list[Pair]], start: bytes, end: bytes | None) -> Iterator[Pair]:
        """Merge chunks of stored pairs with this overlay's changes, in key order.

        The cost depends on the number of keys between `start` and `end`, not on the size of the overlay. The iterator
        keeps the layers it started with. If a flush finishes during iteration, a key may appear in both sources but is
        yielded only once.
        """
        layers = [layer for layer in (self.fresh, self.sealed, self.frozen) if layer.has_changes]
        deleted = [layer.deleted for layer in layers if layer.deleted]
        return _merge_pairs(stored, _written_pairs(layers, start, end), deleted)


def _written_pairs(layers: list[Layer], start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes | None]]:
    """Yield each key written in `layers` (newest first) once, in order, with None if a newer layer deleted it."""
    runs = [layer.keys_between(start, end) for layer in layers if layer.keys]
    ordered = runs[0] if len(runs) == 1 else merge_sorted(*runs)

    previous = None
    for key in ordered:
        if key == previous:
            continue
        previous = key

        # The newest layer that has a change for the key decides.
        for layer in layers:
            value = layer.values.get(key)
            if value is not None or key in layer.deleted:
                yield key, value
                break


def _merge_pairs(
    stored: Iterator[list[Pair]], written: Iterator[tuple[bytes, bytes | None]], deleted: list[set[bytes]]
) -> Iterator[Pair]:
    """Yield the pairs of `stored` and `written` in key order. A written key replaces a stored one.

    Written keys without a value are skipped, and so are stored keys in any of the `deleted` sets.
    """
    nothing: tuple[None, None] = (None, None)
    key, value = next(written, nothing)  # always the first written pair that has not been handled
    for chunk in stored:
        last_stored_key, _ = chunk[-1]
        if not deleted and (key is None or key > last_stored_key):
            yield from chunk  # no written key falls into this chunk
            continue

        for stored_key, stored_value in chunk:
            while key is not None and key < stored_key:
                if value is not None:
                    yield key, value
                key, value = next(written, nothing)

            if key == stored_key or any(stored_key in keys for keys in deleted):
                continue  # the overlay has a newer value, or the key is deleted
            yield stored_key, stored_value

    # The remaining written keys come after all stored ones.
    while key is not None:
        if value is not None:
            yield key, value
        key, value = next(written, nothing)
