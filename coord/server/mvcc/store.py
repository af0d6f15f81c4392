"""The multi-version store, which keeps every revision of every key until it is compacted.

`Store` combines an in-memory `KeyIndex`, which maps keys to revisions, with a backend that stores records by revision.

Writes are grouped into transactions. `put` and `delete` update the index and the backend immediately, at the next
revision. `commit` makes that revision current and passes the changes to the listeners. There is no rollback, so the
caller must validate the whole request before the first write. A transaction may span many steps, during which other
readers read at `revision`; the index reflects that revision only when `read_revision` equals it.

The store knows nothing about requests, lease expiry, Raft or time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from itertools import count, islice
from typing import Final

from coord._wire.mvcc_pb2 import KeyValue
from coord._wire.statuses import COMPACTED, FUTURE_REVISION, Refused
from coord.server.mvcc.index import KeyIndex
from coord.server.mvcc.records import (
    REVISION_KEY_LEN,
    TOMBSTONE,
    encode_record,
    encode_tombstone,
    encode_tombstones,
    is_tombstone,
    main_revision,
    record_key,
    revision_key,
)
from coord.server.runtime.invariant import InvariantBroken, invariant
from coord.server.runtime.steps import STEP, UNIT_BYTES, Steps
from coord.server.storage.backend import Bucket, StorageBackend

INITIAL_REVISION: Final = 1
"""The revision of an empty store."""

NEVER_COMPACTED: Final = -1
"""The compact revision of a store that has never been compacted. It is negative so that a first compaction at 0 is
accepted."""

SCHEDULED_COMPACTION: Final = b"scheduledCompactRev"
FINISHED_COMPACTION: Final = b"finishedCompactRev"


# A record's size is unknown until it is read, and large records may follow small ones.
_FIRST_BATCH: Final = 4
_LARGEST_BATCH: Final = 32

type Change = tuple[bytes, bytes, bool]
"""A change within a revision: the key, the stored record and whether it is a deletion. Its list index is its sub
revision."""


class Changes:
    """The changes of a revision, in order. They are stored by column, so that a large delete creates no tuples."""

    __slots__ = ("deleted", "keys", "records")

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        self.records: list[bytes] = []
        self.deleted: list[bool] = []

    def __getitem__(self, sub: int) -> Change:
        return self.keys[sub], self.records[sub], self.deleted[sub]

    def __iter__(self) -> Iterator[Change]:
        return zip(self.keys, self.records, self.deleted, strict=True)


type Listener = Callable[[int, Changes], None]


class _Pin:
    """Registers a read for the duration of a block. `contextlib.contextmanager` is too slow for small reads."""

    def __init__(self, pins: dict[_Pin, int], revision: int) -> None:
        self._pins = pins
        self._revision = revision

    def __enter__(self) -> None:
        self._pins[self] = self._revision

    def __exit__(self, *_: object) -> None:
        del self._pins[self]


class Store:
    """All keys at every revision since the last compaction.

    Attributes:
        revision: The current revision.
        compact_revision: Reads below this revision are rejected.
        finished_compaction: The latest compact revision whose data has been fully removed from the index and backend.
    """

    def __init__(self, backend: StorageBackend) -> None:
        self.index = KeyIndex()
        self.revision = INITIAL_REVISION
        self.compact_revision = NEVER_COMPACTED  # <= revision
        self.finished_compaction = NEVER_COMPACTED  # <= compact_revision
        self._backend = backend
        self._changes = Changes()  # changes in the current transaction
        self._listeners: list[Listener] = []
        # Revision keys dropped from the index but still in the backend, oldest first for each key. The store owns them
        # rather than the compaction task, so they are still deleted if that task is cancelled and restarted.
        self._pending_deletes: deque[bytes] = deque()
        self._pins: dict[_Pin, int] = {}  # the compact revision at which each active read started

    def listen(self, listener: Listener) -> None:
        """Call `listener(revision, changes)` after each non-empty commit."""
        self._listeners.append(listener)

    # --- writes

    def put(self, key: bytes, value: bytes, lease: int) -> None:
        """Set `key` as part of the current transaction."""
        changes = self._changes
        main = self.revision + 1
        sub = len(changes.keys)
        create, version, rev_key = self.index.put(key, main, sub)
        record = encode_record(key, create, main, version, value, lease)
        self._backend.put(Bucket.KEY, rev_key, record)

        changes.keys.append(key)
        changes.records.append(record)
        changes.deleted.append(False)

    def delete(self, keys: list[bytes]) -> None:
        """Delete live keys, given in ascending order, as part of the current transaction.

        Every write waits for a large delete, so this avoids calling a Python function for each key.
        """
        changes = self._changes
        tombstones = self.index.delete(keys, self.revision + 1, len(changes.keys))
        records = encode_tombstones(keys)
        self._backend.put_many(Bucket.KEY, tombstones, records)

        changes.keys += keys
        changes.records += records
        changes.deleted += [True] * len(keys)

    def delete_key(self, key: bytes) -> None:
        """Like `delete`, for one key."""
        changes = self._changes
        tombstone = self.index.delete_key(key, self.revision + 1, len(changes.keys))
        record = encode_tombstone(key)
        self._backend.put(Bucket.KEY, tombstone, record)

        changes.keys.append(key)
        changes.records.append(record)
        changes.deleted.append(True)

    @property
    def changed(self) -> bool:
        """True if the current transaction has any changes."""
        return bool(self._changes.keys)

    @property
    def read_revision(self) -> int:
        """The revision seen by reads inside the current transaction."""
        return self.revision + 1 if self._changes.keys else self.revision

    def commit(self) -> int:
        """Commit the transaction and return the current revision, which is incremented if anything changed."""
        changes = self._changes
        if changes.keys:
            self.revision += 1
            self._changes = Changes()
            for listener in self._listeners:
                listener(self.revision, changes)
        return self.revision

    # --- reads

    def get(self, key: bytes) -> bytes | None:
        """Return the current record for `key`, including changes in the current transaction."""
        entry = self.index.live.get(key)
        if entry is None:
            return None
        return self.fetch(entry[:REVISION_KEY_LEN])

    def get_at(self, key: bytes, revision: int) -> bytes | None:
        """Return the record for `key` at `revision`, or None if it did not exist or the revision is compacted."""
        if revision < self.compact_revision:
            return None

        rev_key = self.index.find(key, revision)
        if rev_key is None:
            return None
        return self.fetch(rev_key)

    def fetch(self, rev_key: bytes) -> bytes:
        """Return the record for a revision key from the index."""
        record = self._backend.get(Bucket.KEY, rev_key)
        if record is None:
            raise InvariantBroken(f"a record in the index is missing from the backend (revision={rev_key.hex()})")
        return record

    def fetch_batches(self, rev_keys: list[bytes]) -> Iterator[tuple[int, list[bytes]]]:
        """Yield the records for revision keys from the index in small batches, each with its cost in work units."""
        done = 0
        batch_size = _FIRST_BATCH
        while done < len(rev_keys):
            records = self._backend.get_many(Bucket.KEY, rev_keys[done : done + batch_size])
            units = len(records) + sum(map(len, records)) // UNIT_BYTES
            yield units, records
            done += batch_size

            # Size the next batch so that it would cost one step if its records were like these.
            batch_size = max(1, min(_LARGEST_BATCH, batch_size * STEP // units))

    def load_change(self, rev_key: bytes) -> Change:
        """Return the change for a revision key from the index."""
        record = self.fetch(rev_key)
        return record_key(record), record, is_tombstone(rev_key)

    def changes_in(self, main: int) -> Iterator[Change]:
        """Yield the changes in a revision, which must not be below the compact revision."""
        return ((record_key(record), record, deleted) for _, record, deleted in self.scan_revision(main))

    def scan_revision(self, main: int) -> Iterator[tuple[bytes, bytes, bool]]:
        """Yield (revision key, record, is deletion) for each change in a revision, in order.

        Above the compact revision, sub revisions are contiguous, so they can be looked up one by one. A backend scan
        would have to sort all unflushed writes for every slice of every lagging watcher. It is used only at or below
        the compact revision, where compaction may have left gaps.
        """
        if main <= self.compact_revision:
            start = revision_key(main, 0)
            end = revision_key(main + 1, 0)
            # The caller may pause between records, and the bucket must not change during a scan.
            while pairs := list(islice(self._backend.scan(Bucket.KEY, start, end), SLICE)):
                for rev_key, record in pairs:
                    if record:  # an empty record only bumps the revision
                        yield rev_key, record, is_tombstone(rev_key)
                last_key, _ = pairs[-1]
                start = last_key + b"\0"  # the next possible key
            return

        # Each sub revision is either a put or a tombstone. The first one that is neither ends the revision.
        get = self._backend.get
        for sub in count():
            rev_key = revision_key(main, sub)
            put = get(Bucket.KEY, rev_key)
            if put:
                yield rev_key, put, False
                continue

            rev_key += TOMBSTONE
            tombstone = get(Bucket.KEY, rev_key)
            if not tombstone:
                return
            yield rev_key, tombstone, True

    def check_readable(self, revision: int) -> None:
        """Check that `revision` exists and is not compacted.

        Raises:
            Refused: COMPACTED or FUTURE_REVISION.
        """
        if revision > self.revision:
            raise Refused(FUTURE_REVISION)
        if revision < self.compact_revision:
            raise Refused(COMPACTED)

    def pinned(self) -> _Pin:
        """Pin the currently readable data against later compactions, for a `with` block that spans many steps."""
        return _Pin(self._pins, self.compact_revision)

    def is_pinned_below(self, revision: int) -> bool:
        """Return True if an active read needs data that a compaction at `revision` would remove."""
        return any(pin < revision for pin in self._pins.values())

    # --- compaction; `compact_steps` calls these methods

    def schedule_compaction(self, revision: int) -> None:
        """Start rejecting reads below `revision`. The data is removed later by `compact_steps`.

        Raises:
            Refused: If the revision is already compacted or is in the future.
        """
        if revision <= self.compact_revision:
            raise Refused(COMPACTED)
        if revision > self.revision:
            raise Refused(FUTURE_REVISION)

        self.compact_revision = revision
        self._backend.put(Bucket.META, SCHEDULED_COMPACTION, revision_key(revision, 0))

    def compact_key(self, key: bytes, revision: int, limit: int | None = None) -> bool:
        """Compact the index entry for `key`, removing at most `limit` revisions. Return True if more may remain."""
        removed = self.index.compact(key, revision, limit)
        self._pending_deletes.extend(removed)
        return len(removed) == limit

    @property
    def pending_deletes(self) -> int:
        """The number of records that `delete_compacted` still has to delete."""
        return len(self._pending_deletes)

    def delete_compacted(self, limit: int) -> int:
        """Delete up to `limit` records that were dropped from the index. Return the number remaining."""
        pending_deletes = self._pending_deletes
        delete = self._backend.delete
        for _ in range(min(limit, len(pending_deletes))):
            delete(Bucket.KEY, pending_deletes.popleft())
        return len(pending_deletes)

    def finish_compaction(self, revision: int) -> None:
        """Mark the compaction at `revision` as finished."""
        invariant(
            self.finished_compaction <= revision <= self.compact_revision,
            "finished a compaction that was not scheduled",
            revision=revision,
        )
        invariant(
            not self._pending_deletes,
            "finished a compaction before all records were deleted",
            left=len(self._pending_deletes),
        )

        self.finished_compaction = revision
        self._backend.put(Bucket.META, FINISHED_COMPACTION, revision_key(revision, 0))

    # --- restore

    def load(self) -> Steps[dict[bytes, int]]:
        """Rebuild the index and the revisions from the backend. Return the lease ID of each live key that has one."""
        index = KeyIndex()
        newest = INITIAL_REVISION
        leases: dict[bytes, int] = {}
        for rev_key, record in self._backend.scan(Bucket.KEY):
            newest = main_revision(rev_key)
            if not record:  # only bumps the revision (etcdutl snapshot restore --bump-revision)
                continue

            kv = KeyValue.FromString(record)
            key = kv.key
            lease = kv.lease
            if len(rev_key) > REVISION_KEY_LEN:  # a tombstone
                index.load_delete(key, rev_key)
            else:
                index.load_put(key, rev_key, kv.create_revision, kv.version)

            if lease:
                leases[key] = lease
            elif leases:
                leases.pop(key, None)
            yield 2 + len(record) // UNIT_BYTES
        index.finish_load()
        self.index = index

        self.finished_compaction = self._stored_revision(FINISHED_COMPACTION)
        self.compact_revision = max(self._stored_revision(SCHEDULED_COMPACTION), self.finished_compaction)
        # The latest revisions may have been tombstones that were compacted away, and the revision must never decrease.
        self.revision = max(newest, self.compact_revision)
        return leases

    def adopt(self, loaded: Store) -> None:
        """Adopt the index of a store that was loaded from the backend's current data."""
        self.index = loaded.index
        self.revision = loaded.revision
        self.compact_revision = loaded.compact_revision
        self.finished_compaction = loaded.finished_compaction
        self._pending_deletes.clear()

    def _stored_revision(self, name: bytes) -> int:
        rev_key = self._backend.get(Bucket.META, name)
        return NEVER_COMPACTED if rev_key is None else main_revision(rev_key)


SLICE: Final = 500
"""The number of keys or records examined in one step."""
