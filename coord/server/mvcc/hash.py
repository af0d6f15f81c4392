"""HashKV: an etcd-compatible checksum of the store up to a revision."""

from collections.abc import Iterator
from heapq import merge
from typing import Final

from coord.server.mvcc.records import main_revision
from coord.server.mvcc.store import SLICE, Store
from coord.server.runtime.steps import UNIT_BYTES, Steps

_PURE_PYTHON_UNIT_BYTES: Final = 32
_UNITS_PER_PART: Final = 512


def hash_steps(store: Store, revision: int) -> Steps[int]:
    """Compute HashKV at a readable `revision`.

    The hash is the same on all members with the same data, regardless of how far their compactions have progressed. It
    is the CRC-32C of "key" followed, in order, by every revision key and record that would survive a compaction. The
    hash at a negative revision covers no records.

    Source: etcd server/storage/mvcc/hash.go.
    """
    import google_crc32c

    unit_bytes = UNIT_BYTES if google_crc32c.implementation == "c" else _PURE_PYTHON_UNIT_BYTES
    part_bytes = _UNITS_PER_PART * unit_bytes

    crc: int = google_crc32c.value(b"key")
    compacted = store.compact_revision
    with store.pinned():
        runs = yield from _surviving_keys(store, compacted, revision)
        for rev_key, record in _hashed_records(store, merge(*runs), compacted, revision):
            crc = google_crc32c.extend(crc, rev_key)
            # A single value may be large, and hashing it in pure Python is slow.
            for offset in range(0, len(record), part_bytes):
                part = record[offset : offset + part_bytes]
                crc = google_crc32c.extend(crc, part)
                yield 2 + len(part) // unit_bytes
    return crc


def _hashed_records(
    store: Store, surviving: Iterator[bytes], compacted: int, revision: int
) -> Iterator[tuple[bytes, bytes]]:
    """Yield revision keys and records in order: first those that survive the compaction, then later revisions."""
    for rev_key in surviving:
        yield rev_key, store.fetch(rev_key)
    # `compacted` is -1 if the store has never been compacted.
    for main in range(max(compacted, 0) + 1, revision + 1):
        for rev_key, record, _ in store.scan_revision(main):
            yield rev_key, record


def _surviving_keys(store: Store, compacted: int, revision: int) -> Steps[list[list[bytes]]]:
    """Return the revision keys up to `compacted` that a compaction at `revision` would keep, in sorted runs.

    This keeps members in agreement whether or not they have removed the other records yet. Tombstones are never kept.
    If no key exists at `revision`, etcd skips nothing, so the result is whatever the last compaction kept.
    """
    if min(compacted, revision) <= 0:
        return []

    any_live = False
    runs: list[list[bytes]] = []
    for rev_keys in _live_keys_at(store, revision):
        if rev_keys:
            any_live = True
        runs.append(sorted(rev_key for rev_key in rev_keys if main_revision(rev_key) <= compacted))
        yield SLICE

    if not any_live:
        for rev_keys in _live_keys_at(store, compacted):
            runs.append(sorted(rev_keys))
            yield SLICE
    return runs


def _live_keys_at(store: Store, revision: int) -> Iterator[list[bytes]]:
    """Yield the revision keys of the records that exist at `revision`, one slice of keys at a time."""
    cursor = b""
    while keys := store.index.select_with_deleted(cursor, None, SLICE):
        cursor = keys[-1] + b"\0"  # the next possible key
        yield [rev_key for key in keys if (rev_key := store.index.find(key, revision)) is not None]
