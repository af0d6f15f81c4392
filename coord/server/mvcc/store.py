"""The multi-version store: keeps every revision of every key until compaction removes it.

`Store` is the public class. It consists of a `KeyIndex` in memory, which knows the revisions of each key, and of
records in a backend, stored by revision.

Writes are grouped into transactions. `put` and `delete` change the index and the backend immediately, under the next
revision. `commit` makes that revision the current one and passes the changes to the listeners. A transaction cannot be
rolled back, so the caller must validate the whole request before its first write. A transaction may take many
steps. Other readers meanwhile read at `revision`; the index shows that revision only if `read_revision` equals it.

The store knows nothing about requests, lease expiry, Raft or time.
"""

from __future__ import annotations

import contextlib
import struct
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from heapq import merge
from importlib import import_module
from itertools import count, islice, pairwise
from typing import Final, NamedTuple, TypeAlias

from sortedcontainers import SortedList

from coord._wire.statuses import COMPACTED, FUTURE_REVISION, Refused
from coord.server.invariant import DEEP, invariant
from coord.server.runtime.steps import STEP, UNIT_BYTES, WAIT, Steps
from coord.server.storage.backend import Backend, Bucket

INITIAL_REVISION: Final = 1
"""The revision of an empty store."""

NEVER_COMPACTED: Final = -1
"""The compact revision of a store that was never compacted. It is below 0, so that a first compaction at 0 is
accepted."""

SCHEDULED_COMPACTION: Final = b"scheduledCompactRev"
FINISHED_COMPACTION: Final = b"finishedCompactRev"

# The size of a record is known only when it is read, and small ones may be followed by large ones.
_FIRST_BATCH: Final = 4
_LARGEST_BATCH: Final = 32

Change: TypeAlias = tuple[bytes, bytes, bool]
"""One change of a revision: the key, the stored record, and True for a deletion. Its index in the list is its sub
revision."""

Listener = Callable[[int, list[Change]], None]


class Store:
    """All keys at every revision since the last compaction.

    Attributes:
        revision: The current revision.
        compact_revision: Reads below this revision are refused.
        finished_compaction: The compactions up to this revision are finished: index and backend contain nothing of
            them.
    """

    def __init__(self, backend: Backend) -> None:
        self.index = KeyIndex()
        self.revision = INITIAL_REVISION
        self.compact_revision = NEVER_COMPACTED  # <= revision
        self.finished_compaction = NEVER_COMPACTED  # <= compact_revision
        self._backend = backend
        self._changes: list[Change] = []  # of the transaction in progress
        self._listeners: list[Listener] = []
        # Revision keys that the index has dropped but the backend still contains, oldest of each key first. They belong
        # to the store and not to the compaction task: if that task is cancelled and restarted, they are still deleted.
        self._pending_deletes: deque[bytes] = deque()
        self._pins: dict[int, int] = {}  # compact revision -> number of reads in progress that began at it

    def listen(self, listener: Listener) -> None:
        """Call `listener(revision, changes)` after each commit that changed something."""
        self._listeners.append(listener)

    # --- writes

    def put(self, key: bytes, value: bytes, lease: int) -> None:
        """Set `key` as part of the current transaction."""
        changes = self._changes
        main, sub = self.revision + 1, len(changes)
        create, version, rev_key = self.index.put(key, main, sub)
        record = encode_record(key, create, main, version, value, lease)
        self._backend.put(Bucket.KEY, rev_key, record)
        changes.append((key, record, False))

    def delete(self, key: bytes) -> None:
        """Delete a live key as part of the current transaction."""
        changes = self._changes
        tombstone = self.index.delete(key, self.revision + 1, len(changes))
        record = encode_tombstone(key)
        self._backend.put(Bucket.KEY, tombstone, record)
        changes.append((key, record, True))

    @property
    def changed(self) -> bool:
        """True if the current transaction has changed something."""
        return bool(self._changes)

    @property
    def read_revision(self) -> int:
        """The revision at which a read inside the current transaction takes place."""
        return self.revision + 1 if self._changes else self.revision

    def commit(self) -> int:
        """End the transaction. Return the current revision, which is one higher if anything changed."""
        changes = self._changes
        if changes:
            self.revision += 1
            self._changes = []
            for listener in self._listeners:
                listener(self.revision, changes)
        return self.revision

    # --- reads

    def get(self, key: bytes) -> bytes | None:
        """Return the current record of `key`, including changes of the current transaction."""
        entry = self.index.live.get(key)
        if entry is None:
            return None
        return self.fetch(entry[:REVISION_KEY_LEN])

    def get_at(self, key: bytes, revision: int) -> bytes | None:
        """Return the record of `key` at `revision`, or None if it did not exist or the revision is compacted."""
        if revision < self.compact_revision:
            return None
        rev_key = self.index.find(key, revision)
        return None if rev_key is None else self.fetch(rev_key)

    def fetch(self, rev_key: bytes) -> bytes:
        """Return the record of a revision key that the index returned."""
        record = self._backend.get(Bucket.KEY, rev_key)
        invariant(record is not None, "a record in the index is missing from the backend", revision=rev_key.hex())
        assert record is not None
        return record

    def fetch_batches(self, rev_keys: list[bytes]) -> Iterator[tuple[int, list[bytes]]]:
        """Yield the records of revision keys from the index, a few at a time, each batch with its units of work."""
        at, count = 0, _FIRST_BATCH
        while at < len(rev_keys):
            records = self._backend.get_many(Bucket.KEY, rev_keys[at : at + count])
            units = len(records) + sum(map(len, records)) // UNIT_BYTES
            yield units, records
            at += count
            count = max(1, min(_LARGEST_BATCH, count * STEP // units))

    def load_change(self, rev_key: bytes) -> Change:
        """Return the change that belongs to a revision key from the index."""
        record = self.fetch(rev_key)
        return record_key(record), record, is_tombstone(rev_key)

    def changes_in(self, main: int) -> Iterator[Change]:
        """Yield the changes of one revision, which must not be below the compact revision."""
        return ((record_key(record), record, deleted) for _, record, deleted in self.scan_revision(main))

    def scan_revision(self, main: int) -> Iterator[tuple[bytes, bytes, bool]]:
        """Yield revision key, record and whether it is a deletion, for each change of one revision in order.

        Above the compact revision, sub revisions have no gaps, so they are looked up one after the other. A scan of the
        backend would have to sort all unflushed writes, for each slice of each watcher that catches up.
        """
        if main <= self.compact_revision:
            start, end = revision_key(main, 0), revision_key(main + 1, 0)
            # The caller may pause between records, and the bucket must not change during a scan.
            while found_pairs := list(islice(self._backend.scan(Bucket.KEY, start, end), SLICE)):
                yield from ((rev_key, record, is_tombstone(rev_key)) for rev_key, record in found_pairs if record)
                start = found_pairs[-1][0] + b"\0"
            return
        get = self._backend.get
        for sub in count():
            rev_key = revision_key(main, sub)
            found = get(Bucket.KEY, rev_key)
            if found:
                yield rev_key, found, False
                continue
            rev_key += TOMBSTONE
            found = get(Bucket.KEY, rev_key)
            if not found:
                return
            yield rev_key, found, True

    def check_readable(self, revision: int) -> None:
        """Check that `revision` exists and is not compacted.

        Raises:
            Refused: COMPACTED or FUTURE_REVISION.
        """
        if revision > self.revision:
            raise Refused(FUTURE_REVISION)
        if revision < self.compact_revision:
            raise Refused(COMPACTED)

    @contextlib.contextmanager
    def pinned(self) -> Iterator[None]:
        """Prevent later compactions from removing what can be read now. For reads that take many steps."""
        revision = self.compact_revision
        self._pins[revision] = self._pins.get(revision, 0) + 1
        try:
            yield
        finally:
            self._pins[revision] -= 1
            if not self._pins[revision]:
                del self._pins[revision]

    def is_pinned_below(self, revision: int) -> bool:
        """Return True if a read in progress needs data that a compaction at `revision` would remove."""
        return any(pin < revision for pin in self._pins)

    # --- compaction; `compact_steps` calls these methods

    def schedule_compaction(self, revision: int) -> None:
        """Refuse reads below `revision` from now on. The data is removed later, by `compact_steps`.

        Raises:
            Refused: If the revision is compacted already or does not exist yet.
        """
        if revision <= self.compact_revision:
            raise Refused(COMPACTED)
        if revision > self.revision:
            raise Refused(FUTURE_REVISION)
        self.compact_revision = revision
        self._backend.put(Bucket.META, SCHEDULED_COMPACTION, revision_key(revision, 0))

    def compact_key(self, key: bytes, revision: int, limit: int | None = None) -> bool:
        """Compact the index entry of `key`, removing at most `limit` revisions. Return True if there may be more."""
        forgotten = self.index.compact(key, revision, limit)
        self._pending_deletes.extend(forgotten)
        return len(forgotten) == limit

    @property
    def pending_deletes(self) -> int:
        """The number of records that `delete_compacted` still has to delete."""
        return len(self._pending_deletes)

    def delete_compacted(self, limit: int) -> int:
        """Delete up to `limit` records that the index has dropped. Return how many are left."""
        pending_deletes, delete = self._pending_deletes, self._backend.delete
        for _ in range(min(limit, len(pending_deletes))):
            delete(Bucket.KEY, pending_deletes.popleft())
        return len(pending_deletes)

    def finish_compaction(self, revision: int) -> None:
        """Record that the compaction at `revision` is finished."""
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
        """Rebuild the index from the backend. Return the leases of live keys."""
        index = KeyIndex()
        newest = INITIAL_REVISION
        leases: dict[bytes, int] = {}
        for rev_key, record in self._backend.scan(Bucket.KEY):
            newest = main_revision(rev_key)
            if not record:  # only raises the revision (etcdutl snapshot restore --bump-revision)
                continue
            if len(rev_key) > REVISION_KEY_LEN:
                key, lease = record_key(record), 0
                index.load_delete(key, rev_key)
            else:
                key, create, version, lease = decode_metadata(record)
                index.load_put(key, rev_key, create, version)
            if lease:
                leases[key] = lease
            elif leases:
                leases.pop(key, None)
            yield 2 + len(record) // UNIT_BYTES
        index.finish_load()
        self.index = index
        self.finished_compaction = self._stored_revision(FINISHED_COMPACTION)
        self.compact_revision = max(self._stored_revision(SCHEDULED_COMPACTION), self.finished_compaction)
        # The newest revisions may have been tombstones that a compaction removed. The revision must not go back.
        self.revision = max(newest, self.compact_revision)
        if DEEP:
            index.check()
        return leases

    def adopt(self, loaded: Store) -> None:
        """Take over the index of a store that was loaded from the data that the backend has now."""
        self.index, self.revision = loaded.index, loaded.revision
        self.compact_revision, self.finished_compaction = loaded.compact_revision, loaded.finished_compaction
        self._pending_deletes.clear()

    def _stored_revision(self, name: bytes) -> int:
        rev_key = self._backend.get(Bucket.META, name)
        return NEVER_COMPACTED if rev_key is None else main_revision(rev_key)


# --- Compaction

BATCH: Final = 250
"""The number of records deleted, or keys examined, in one step."""


def is_compaction_pending(store: Store) -> bool:
    """Return True if a compaction is scheduled but not finished."""
    return store.finished_compaction < store.compact_revision


def compact_steps(store: Store) -> Steps[None]:
    """Remove everything below the compact revision.

    The compact revision is replicated through the log. Removing the data is up to each member: it may lag behind, and
    it continues after a restart. Only keys that have a history are examined, so a store whose keys are written once is
    compacted for free.

    A compaction that is scheduled meanwhile is included. The generator may be abandoned at any step and started again.

    Source: etcd server/storage/mvcc/kvstore_compaction.go.
    """
    while is_compaction_pending(store):
        target = store.compact_revision
        # Long reads that began before the compaction still need the data. They end by themselves.
        while store.is_pinned_below(target):
            yield WAIT
        yield from _compact_index(store, target)
        store.finish_compaction(target)


def _compact_index(store: Store, target: int) -> Steps[None]:
    for looked_at, key in enumerate(list(store.index.history), 1):
        more = True
        while more:  # a single key may have a million revisions
            more = store.compact_key(key, target, BATCH)
            while store.pending_deletes >= BATCH:
                store.delete_compacted(BATCH)
                yield BATCH
        if not looked_at % BATCH:
            yield BATCH
    while store.delete_compacted(BATCH):
        yield BATCH


# --- Key index

HISTORY_ITEM_LEN: Final = 18  # a revision key (17 bytes), then "t" for a deletion or a zero byte for a put
_ENTRY: Final = struct.Struct(">QcQcQQ")  # main, "_", sub, zero byte, create revision, version
_pack_entry: Final = _ENTRY.pack
_unpack_create_version: Final = struct.Struct(">QQ").unpack_from
_pack_create_version: Final = struct.Struct(">QQ").pack
_pack_tombstone_key: Final = struct.Struct(">QcQc").pack


class KeyIndex:
    """The revisions of every key that compaction has not removed.

    Each live key has an entry of 34 packed bytes: the revision of its current record, its create revision and its
    version. Older revisions, including deletions, form the history of the key: items of 18 bytes in ascending order.

    Entries and histories are byte strings because the garbage collector does not track those. With tuples or objects, a
    full collection over a million keys stops the server for half a second.

    Live keys are sorted separately from deleted keys. Nearly all ranges and counts read the newest revision, and this
    way they never iterate over tombstones that await compaction.
    """

    def __init__(self) -> None:
        self.live: dict[bytes, bytes] = {}  # key -> entry
        self.keys: SortedList = SortedList()  # exactly the keys of `live`
        self.history: dict[bytes, bytearray] = {}  # never empty; of a deleted key, ends with a tombstone
        self._deleted: SortedList = SortedList()  # exactly the keys of `history` that are not in `live`

    # --- writes

    def put(self, key: bytes, main: int, sub: int) -> tuple[int, int, bytes]:
        """Add a put of `key` at (main, sub). Return its create revision, its version and its revision key."""
        old = self.live.get(key)
        if old is None:
            create, version = main, 1
            self.keys.add(key)
            if key in self.history:
                self._deleted.remove(key)
        else:
            create, version = _unpack_create_version(old, HISTORY_ITEM_LEN)
            version += 1
            history = self.history.get(key)
            if history is None:
                self.history[key] = bytearray(old[:HISTORY_ITEM_LEN])
            else:
                history += old[:HISTORY_ITEM_LEN]
        entry = self.live[key] = _pack_entry(main, b"_", sub, b"\0", create, version)
        return create, version, entry[:REVISION_KEY_LEN]

    def delete(self, key: bytes, main: int, sub: int) -> bytes:
        """Add a deletion of the live `key` at (main, sub). Return the revision key of its tombstone."""
        old = self.live.pop(key, None)
        if old is None:
            invariant(False, "deleted a key that is not live", key=key)
        assert old is not None
        tombstone = _pack_tombstone_key(main, b"_", sub, TOMBSTONE)
        history = self.history.get(key)
        if history is None:
            history = self.history[key] = bytearray()
        history += old[:HISTORY_ITEM_LEN]
        history += tombstone
        self.keys.remove(key)
        self._deleted.add(key)
        return tombstone

    # --- reads

    def find(self, key: bytes, revision: int) -> bytes | None:
        """Return the revision key of the record that `key` had at `revision`, or None if the key did not exist then."""
        entry = self.live.get(key)
        if entry is not None and _main_of(entry)[0] <= revision:
            return entry[:REVISION_KEY_LEN]
        history = self.history.get(key)
        if history is None:
            return None
        at = _find_last(history, revision)
        if at < 0 or history[at + REVISION_KEY_LEN]:
            return None
        return bytes(history[at : at + REVISION_KEY_LEN])

    def metadata(self, key: bytes) -> tuple[int, int, int]:
        """Return create revision, mod revision and version of a live key."""
        entry = self.live[key]
        create, version = _unpack_create_version(entry, HISTORY_ITEM_LEN)
        return create, _main_of(entry)[0], version

    def select(self, start: bytes, end: bytes | None, limit: int | None = None) -> list[bytes]:
        """Return the live keys with start <= key < end, at most `limit`."""
        window: Iterable[bytes] = self.keys.irange(start, end, (True, False))
        return list(window) if limit is None else list(islice(window, limit))

    def count(self, start: bytes, end: bytes | None) -> int:
        """Return how many live keys `select` would find, in O(log n)."""
        stop = len(self.keys) if end is None else self.keys.bisect_left(end)
        return max(0, int(stop - self.keys.bisect_left(start)))

    def select_with_deleted(self, start: bytes, end: bytes | None, limit: int | None = None) -> list[bytes]:
        """Like `select`, but include deleted keys whose history still exists. Reads of old revisions need them."""
        live = self.select(start, end, limit)
        deleted = self._deleted.irange(start, end, (True, False)) if self._deleted else ()
        live.extend(deleted if limit is None else islice(deleted, limit))
        live.sort()  # merges two sorted runs in linear time
        return live if limit is None else live[:limit]

    def count_with_deleted(self, start: bytes, end: bytes | None) -> int:
        """Return how many keys `select_with_deleted` would find."""
        deleted = self._deleted
        stop = len(deleted) if end is None else deleted.bisect_left(end)
        return self.count(start, end) + max(0, int(stop - deleted.bisect_left(start)))

    def revisions(self, key: bytes, since: int, limit: int) -> list[bytes]:
        """Return the revision keys of `key` with main >= since, in ascending order.

        Covers at most `limit` main revisions, each of them completely. Revision keys of deletions end with the
        tombstone mark.
        """
        history = self.history.get(key, b"")
        first = _find_last(history, since - 1) + HISTORY_ITEM_LEN if history else 0
        found: list[bytes] = []
        newest = -1
        for at in range(first, len(history), HISTORY_ITEM_LEN):
            main = _main_of(history, at)[0]
            if main != newest:
                if not limit:
                    return found
                newest = main
                limit -= 1
            found.append(_backend_key(history[at : at + HISTORY_ITEM_LEN]))
        entry = self.live.get(key)
        if entry is not None and _main_of(entry)[0] >= since and (limit or _main_of(entry)[0] == newest):
            found.append(entry[:REVISION_KEY_LEN])
        return found

    # --- compaction

    def compact(self, key: bytes, revision: int, limit: int | None = None) -> list[bytes]:
        """Remove the revisions of `key` that no read at or above `revision` needs. Return their revision keys.

        With `limit`, removes only that many, oldest first. A tombstone at exactly `revision` is kept because a watcher
        may still start there.

        Source: etcd server/storage/mvcc/key_index.go compact, and the fix of etcd issue 18089.
        """
        history = self.history.get(key)
        if history is None:
            return []
        at = _find_last(history, revision)
        if at < 0:
            return []
        entry = self.live.get(key)
        live_is_newer = entry is not None and _main_of(entry)[0] <= revision
        compacted_tombstone = history[at + REVISION_KEY_LEN] and _main_of(history, at)[0] < revision
        keep_from = at + HISTORY_ITEM_LEN if live_is_newer or compacted_tombstone else at
        if limit is not None:
            keep_from = min(keep_from, limit * HISTORY_ITEM_LEN)
        dropped = [_backend_key(history[i : i + HISTORY_ITEM_LEN]) for i in range(0, keep_from, HISTORY_ITEM_LEN)]
        if keep_from == len(history):
            del self.history[key]
            if entry is None:
                self._deleted.remove(key)
        elif keep_from:
            del history[:keep_from]
        return dropped

    # --- restore

    def load_put(self, key: bytes, revision_key: bytes, create: int, version: int) -> None:
        """Add a put found on disk. Records must come in ascending order; `finish_load` must follow the last one."""
        old = self.live.get(key)
        if old is not None:
            self._append_history(key, old[:HISTORY_ITEM_LEN])
        self.live[key] = b"%b\0%b" % (revision_key, _pack_create_version(create, version))

    def load_delete(self, key: bytes, revision_key: bytes) -> None:
        """Add a tombstone found on disk. The put before it may have been compacted already."""
        old = self.live.pop(key, None)
        if old is not None:
            self._append_history(key, old[:HISTORY_ITEM_LEN])
        self._append_history(key, revision_key)

    def _append_history(self, key: bytes, revision: bytes) -> None:
        history = self.history.get(key)
        if history is None:
            self.history[key] = bytearray(revision)
        else:
            history += revision

    def finish_load(self) -> None:
        """Build the sorted key lists after the last record was loaded."""
        self.keys = SortedList(self.live)
        self._deleted = SortedList(key for key in self.history if key not in self.live)

    # --- self test

    def check(self) -> None:
        """Check every invariant of the fields.

        Raises:
            InvariantBroken: If one does not hold.
        """
        invariant(list(self.keys) == sorted(self.live), "sorted keys differ from live keys")
        deleted = sorted(key for key in self.history if key not in self.live)
        invariant(list(self._deleted) == deleted, "deleted keys differ from keys that have only a history")
        for key, history in self.history.items():
            invariant(
                history and len(history) % HISTORY_ITEM_LEN == 0,
                "a past of broken length",
                key=key,
                length=len(history),
            )
            items = [bytes(history[at : at + HISTORY_ITEM_LEN]) for at in range(0, len(history), HISTORY_ITEM_LEN)]
            entry = self.live.get(key)
            if entry is not None:
                items.append(entry[:HISTORY_ITEM_LEN])
            order = [revision[:REVISION_KEY_LEN] for revision in items]
            invariant(order == sorted(set(order)), "revisions of a key out of order", key=key)
            invariant(
                all(not (is_tombstone(by_byte) and is_tombstone(by_pair)) for by_byte, by_pair in pairwise(items)),
                "two deletions in a row",
                key=key,
            )
            invariant(is_tombstone(items[-1]) == (entry is None), "a deleted key must end in a tombstone", key=key)
        for key, entry in self.live.items():
            create, mod, version = self.metadata(key)
            invariant(len(entry) == _ENTRY.size, "an entry of broken length", key=key)
            invariant(create <= mod and version >= 1, "an entry out of range", key=key, create=create, mod=mod)


def _backend_key(revision: bytes | bytearray) -> bytes:
    """Return the backend key of a history item."""
    return bytes(revision) if revision[REVISION_KEY_LEN] else bytes(revision[:REVISION_KEY_LEN])


def _find_last(history: bytes | bytearray, revision: int) -> int:
    """Return the position of the newest item with main <= revision, or -HISTORY_ITEM_LEN if there is none.

    Of several items with the same main revision, this is the last.
    """
    low, high = 0, len(history) // HISTORY_ITEM_LEN
    while low < high:
        middle = (low + high) // 2
        if _main_of(history, middle * HISTORY_ITEM_LEN)[0] <= revision:
            low = middle + 1
        else:
            high = middle
    return (low - 1) * HISTORY_ITEM_LEN


# --- HashKV

SLICE: Final = 500
"""The number of keys or records examined in one step."""
_HASHED_PER_UNIT: Final = 32
SLICE_BYTES: Final = 1 << 14
"""The number of bytes hashed in one step. Takes about 1 ms in plain Python."""
_POLYNOMIAL: Final = 0x82F63B78


@cache
def _tables() -> tuple[list[int], list[int]]:
    """Return the CRC tables for one byte and for two bytes. Building them takes 20 ms, so it is done on first use."""
    by_byte = []
    for byte in range(256):
        value = byte
        for _ in range(8):
            value = value >> 1 ^ (_POLYNOMIAL if value & 1 else 0)
        by_byte.append(value)
    by_pair = []
    for pair in range(1 << 16):
        half = pair >> 8 ^ by_byte[pair & 0xFF]
        by_pair.append(half >> 8 ^ by_byte[half & 0xFF])
    return by_byte, by_pair


def crc32c(crc: int, data: bytes) -> int:
    """Extend a CRC-32C in plain Python, two bytes at a time."""
    by_byte, by_pair = _tables()
    crc ^= 0xFFFFFFFF
    for pair in struct.unpack_from(f"<{len(data) // 2}H", data):
        crc = crc >> 16 ^ by_pair[(crc ^ pair) & 0xFFFF]
    if len(data) % 2:
        crc = crc >> 8 ^ by_byte[(crc ^ data[-1]) & 0xFF]
    return crc ^ 0xFFFFFFFF


def _fastest_crc32c() -> Callable[[int, bytes], int]:
    try:
        module = import_module("google_crc32c")  # an optional dependency that hashes 1 GB/s
    except ImportError:
        return crc32c
    extend: Callable[[int, bytes], int] = module.extend
    return extend


extend_crc32c: Final = _fastest_crc32c()
"""Extends a CRC-32C: `extend_crc32c(crc, data)`."""


def hash_steps(store: Store, revision: int) -> Steps[int]:
    """Compute HashKV at a readable `revision`.

    HashKV is the same on all members with the same data, no matter how far each has finished its compactions. It is the
    CRC-32C of "key" followed by every revision key and record, in order, that a compaction would leave in the store.
    The hash at a negative revision covers no records.

    Source: etcd server/storage/mvcc/hash.go.
    """
    crc = extend_crc32c(0, b"key")
    compacted = store.compact_revision
    with store.pinned():
        runs = yield from _surviving_keys(store, compacted, revision)
        for rev_key, record in _hashed_records(store, merge(*runs), compacted, revision):
            crc = extend_crc32c(crc, rev_key)
            # A single value may be large, and hashing it in plain Python takes long.
            for at in range(0, len(record), SLICE_BYTES):
                part = record[at : at + SLICE_BYTES]
                crc = extend_crc32c(crc, part)
                yield 2 + len(part) // _HASHED_PER_UNIT
    return crc


def _hashed_records(
    store: Store, kept: Iterator[bytes], compacted: int, revision: int
) -> Iterator[tuple[bytes, bytes]]:
    """Yield revision keys and records in order: first the survivors of the compaction, then all later revisions."""
    for rev_key in kept:
        yield rev_key, store.fetch(rev_key)
    for main in range(max(compacted, 0) + 1, revision + 1):
        for rev_key, record, _ in store.scan_revision(main):
            yield rev_key, record


def _surviving_keys(store: Store, compacted: int, revision: int) -> Steps[list[list[bytes]]]:
    """Return the revision keys up to `compacted` that a compaction at `revision` would keep, in sorted runs.

    This makes members agree whether or not they have removed the other records yet. Tombstones are never kept. If no
    key exists at `revision`, etcd skips nothing: the result is then what the last compaction kept.
    """
    if min(compacted, revision) <= 0:
        return []
    any_live = False
    runs: list[list[bytes]] = []
    for found in _live_keys_at(store, revision):
        any_live = any_live or bool(found)
        runs.append(sorted(rev_key for rev_key in found if main_revision(rev_key) <= compacted))
        yield SLICE
    if not any_live:
        for found in _live_keys_at(store, compacted):
            runs.append(sorted(found))
            yield SLICE
    return runs


def _live_keys_at(store: Store, revision: int) -> Iterator[list[bytes]]:
    """Yield the revision keys of the records that exist at `revision`, one slice of keys at a time."""
    cursor = b""
    while keys := store.index.select_with_deleted(cursor, None, SLICE):
        cursor = keys[-1] + b"\0"
        yield [rev_key for key in keys if (rev_key := store.index.find(key, revision)) is not None]


# --- Encoding of revisions and records

TOMBSTONE: Final = b"t"
REVISION_KEY_LEN: Final = 17
_TOMBSTONE_BYTE: Final = TOMBSTONE[0]
_REVISION: Final = struct.Struct(">QcQ")
_pack_revision: Final = _REVISION.pack
_main_of: Final = struct.Struct(">Q").unpack_from
_revision_of: Final = struct.Struct(">QxQ").unpack_from

# Varints of up to 14 bits come from a table. Larger ones are split into their low 14 bits, with the continuation bits
# set, and the rest.
_SMALL_VARINTS: Final = [bytes((n,)) if n < 128 else bytes((n & 127 | 128, n >> 7)) for n in range(1 << 14)]
_VARINT_LOW_BITS: Final = [bytes((n & 127 | 128, n >> 7 | 128)) for n in range(1 << 14)]


def varint(number: int) -> bytes:
    """Return the protobuf encoding of an integer. Negative numbers take ten bytes."""
    if 0 <= number < 1 << 14:
        return _SMALL_VARINTS[number]
    if 0 <= number < 1 << 28:
        return _VARINT_LOW_BITS[number & 16383] + _SMALL_VARINTS[number >> 14]
    number &= (1 << 64) - 1
    out = bytearray()
    while number > 127:
        out.append(number & 127 | 128)
        number >>= 7
    out.append(number)
    return bytes(out)


def read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the unsigned number that starts at `at`, and the position of the next field."""
    number = shift = 0
    while True:
        byte = data[at]
        at += 1
        number |= (byte & 127) << shift
        if byte < 128:
            return number, at
        shift += 7


def revision_key(main: int, sub: int) -> bytes:
    """Return the backend key of the record that a put wrote."""
    return _pack_revision(main, b"_", sub)


def main_revision(revision: bytes) -> int:
    """Return the main revision of a revision key."""
    main: int = _main_of(revision)[0]
    return main


def split_revision_key(revision: bytes) -> tuple[int, int]:
    """Return the main and the sub revision of a revision key."""
    main, sub = _revision_of(revision)
    return main, sub


def is_tombstone(revision: bytes) -> bool:
    """Return True if the revision key belongs to a deletion."""
    return len(revision) > REVISION_KEY_LEN and revision[REVISION_KEY_LEN] == _TOMBSTONE_BYTE


def encode_record(key: bytes, create: int, mod: int, version: int, value: bytes, lease: int) -> bytes:
    """Return an encoded `mvccpb.KeyValue`.

    Encoding by hand takes 0.3 µs; building and serialising a message takes 0.7 µs. A put encodes its record once. Range
    responses, watch events and previous values reuse the stored bytes.

    Fields are written in ascending order and zero fields are left out. HashKV depends on this encoding.

    Source: etcd server/storage/mvcc/revision.go, api/mvccpb/kv.proto.
    """
    mod_bytes = varint(mod)
    create_bytes = mod_bytes if create == mod else varint(create)
    if value:
        record = b"\n%b%b\x10%b\x18%b %b*%b%b" % (
            varint(len(key)),
            key,
            create_bytes,
            mod_bytes,
            varint(version),
            varint(len(value)),
            value,
        )
    else:
        record = b"\n%b%b\x10%b\x18%b %b" % (varint(len(key)), key, create_bytes, mod_bytes, varint(version))
    return b"%b0%b" % (record, varint(lease)) if lease else record


def encode_tombstone(key: bytes) -> bytes:
    """Return the stored record of a deletion: a `KeyValue` with only the key."""
    return b"\n%b%b" % (varint(len(key)), key)


class Record(NamedTuple):
    """A decoded `KeyValue`."""

    key: bytes
    create: int
    mod: int
    version: int
    value: bytes
    lease: int


def decode_record(data: bytes) -> Record:
    """Decode all fields of a stored record."""
    key, create, mod, version, at = _decode_head(data)
    value = b""
    lease = 0
    end = len(data)
    if at < end and data[at] == 0x2A:
        length, at = read_varint(data, at + 1)
        value = data[at : at + length]
        at += length
    if at < end:
        lease = _signed(read_varint(data, at + 1)[0])
    return Record(key, create, mod, version, value, lease)


def record_key(data: bytes) -> bytes:
    """Return the key of a record.

    Returns b"" for the empty record that `etcdutl snapshot restore --bump-revision` writes.
    """
    if not data:
        return b""
    length = data[1]
    if length < 128:
        return data[2 : 2 + length]
    length, at = read_varint(data, 1)
    return data[at : at + length]


def without_value(data: bytes, *, lease: bool) -> bytes:
    """Return the record without its value, and without its lease unless `lease` is true."""
    at = _decode_head(data)[4]
    if not lease:
        return data[:at]
    if at == len(data) or data[at] != 0x2A:
        return data
    length, start = read_varint(data, at + 1)
    return data[:at] + data[start + length :]


def record_lease(data: bytes) -> int:
    """Return the lease id of a record, or 0."""
    at = _decode_head(data)[4]
    end = len(data)
    if at < end and data[at] == 0x2A:
        length, at = read_varint(data, at + 1)
        at += length
    return _signed(read_varint(data, at + 1)[0]) if at < end else 0


def decode_metadata(data: bytes) -> tuple[bytes, int, int, int]:
    """Return key, create revision, version and lease. The index and the lessor need these after a restart."""
    key, create, _, version, at = _decode_head(data)
    end = len(data)
    if at < end and data[at] == 0x2A:
        length, at = read_varint(data, at + 1)
        at += length
    return key, create, version, _signed(read_varint(data, at + 1)[0]) if at < end else 0


def record_value(data: bytes) -> bytes:
    """Return the value of a record."""
    at = _decode_head(data)[4]
    if at == len(data) or data[at] != 0x2A:
        return b""
    length, at = read_varint(data, at + 1)
    return data[at : at + length]


def encode_event(record: bytes, mod: int, deleted: bool, previous: bytes | None = None) -> bytes:
    """Return an encoded `Event` as a field of a `WatchResponse`, built from stored records.

    The stored tombstone contains only the key. Watchers also get the revision of the deletion.
    """
    if deleted:
        record = b"%b\x18%b" % (record, varint(mod))
        event = b"\x08\x01\x12%b%b" % (varint(len(record)), record)
    else:
        event = b"\x12%b%b" % (varint(len(record)), record)
    if previous is not None:
        event = b"%b\x1a%b%b" % (event, varint(len(previous)), previous)
    return b"Z%b%b" % (varint(len(event)), event)


def is_creation(data: bytes) -> bool:
    """Return True if the put that wrote this record created the key."""
    _, create, mod, _, _ = _decode_head(data)
    return create == mod


def _decode_head(data: bytes) -> tuple[bytes, int, int, int, int]:
    """Return key, create revision, mod revision, version, and the position of the fields after them."""
    length, at = read_varint(data, 1)
    key = data[at : at + length]
    at += length
    create = mod = version = 0
    end = len(data)
    if at < end and data[at] == 0x10:
        create, at = read_varint(data, at + 1)
    if at < end and data[at] == 0x18:
        mod, at = read_varint(data, at + 1)
    if at < end and data[at] == 0x20:
        version, at = read_varint(data, at + 1)
    return key, create, mod, version, at


def _signed(number: int) -> int:
    return number - (1 << 64) if number >> 63 else number
