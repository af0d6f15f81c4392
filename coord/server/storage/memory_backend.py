"""An in-memory backend."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence

from coord.server.runtime.invariant import invariant
from coord.server.storage.backend import Bucket

_MEMORY_RECORD_OVERHEAD = 32  # B+ tree overhead per pair


class MemoryBackend:
    """Implements `StorageBackend` in memory.

    Attributes:
        applied: The last sealed (index, term).
        size: The estimated size on disk in bytes.
    """

    def __init__(self) -> None:
        self._maps: dict[Bucket, dict[bytes, bytes]] = {bucket: {} for bucket in Bucket}
        # The sorted keys of each bucket, or None if they need re-sorting. They are sorted on scan, because scans are
        # rarer than writes.
        self._sorted: dict[Bucket, list[bytes] | None] = dict.fromkeys(Bucket, None)
        self.applied = (0, 0)
        self.size = 0

    def get(self, bucket: Bucket, key: bytes) -> bytes | None:
        """Return the value for `key`, or None if it does not exist."""
        return self._maps[bucket].get(key)

    def get_many(self, bucket: Bucket, keys: Sequence[bytes]) -> list[bytes]:
        """Return the values for `keys`, in order.

        Raises:
            InvariantBroken: If a key is missing.
        """
        records = self._maps[bucket]
        invariant(all(key in records for key in keys), "an indexed record is missing", bucket=bucket.value)
        return [records[key] for key in keys]

    def put(self, bucket: Bucket, key: bytes, value: bytes) -> None:
        """Set `key`."""
        records = self._maps[bucket]
        old = records.get(key)
        if old is None:
            self.size += len(key) + _MEMORY_RECORD_OVERHEAD
            # The store writes records in ascending order, so the list usually stays sorted while a watcher catches up.
            ordered = self._sorted[bucket]
            if ordered is not None and (not ordered or ordered[-1] < key):
                ordered.append(key)
            else:
                self._sorted[bucket] = None
        else:
            self.size -= len(old)

        self.size += len(value)
        records[key] = value

    def put_many(self, bucket: Bucket, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Like `put`, for each key and the value at the same position."""
        for key, value in zip(keys, values, strict=True):
            self.put(bucket, key, value)

    def delete(self, bucket: Bucket, key: bytes) -> None:
        """Delete `key` if it exists."""
        old = self._maps[bucket].pop(key, None)
        if old is not None:
            self.size -= len(key) + len(old) + _MEMORY_RECORD_OVERHEAD
            self._sorted[bucket] = None

    def scan(self, bucket: Bucket, start: bytes = b"", end: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
        """Yield pairs with start <= key < end in key order."""
        records = self._maps[bucket]
        ordered = self._sorted[bucket]
        if ordered is None:
            ordered = sorted(records)
            self._sorted[bucket] = ordered

        first = bisect_left(ordered, start)
        stop = len(ordered) if end is None else bisect_left(ordered, end)
        for position in range(first, stop):
            key = ordered[position]
            yield key, records[key]

    def seal(self, index: int, term: int) -> None:
        """Mark all effects up to the log position (index, term) as written."""
        applied_index, _ = self.applied
        invariant(index >= applied_index, "the sealed position regressed", index=index, applied=self.applied)
        self.applied = (index, term)

    @property
    def size_in_use(self) -> int:
        """The same as `size`, because nothing is preallocated."""
        return self.size

    def copy(self) -> MemoryBackend:
        """Return an independent copy, simulating a restart after a complete flush."""
        copy = MemoryBackend()
        copy._maps = {bucket: dict(records) for bucket, records in self._maps.items()}
        copy.applied = self.applied
        copy.size = self.size
        return copy
