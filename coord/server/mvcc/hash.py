"""HashKV: an etcd-compatible checksum of the store up to a revision."""

import struct
from collections.abc import Callable, Iterator
from functools import cache
from heapq import merge
from importlib import import_module
from typing import Final

from coord.server.mvcc.records import main_revision
from coord.server.mvcc.store import SLICE, Store
from coord.server.runtime.steps import Steps

_HASHED_PER_UNIT: Final = 32
SLICE_BYTES: Final = 1 << 14
"""The number of bytes hashed per step, which takes about 1 ms in pure Python."""
_POLYNOMIAL: Final = 0x82F63B78


@cache
def _tables() -> tuple[list[int], list[int]]:
    """Return the one-byte and two-byte CRC tables. They take 20 ms to build, so they are built on first use."""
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
    """Extend a CRC-32C in pure Python, two bytes at a time."""
    by_byte, by_pair = _tables()
    crc ^= 0xFFFFFFFF
    for pair in struct.unpack_from(f"<{len(data) // 2}H", data):
        crc = crc >> 16 ^ by_pair[(crc ^ pair) & 0xFFFF]
    if len(data) % 2:
        crc = crc >> 8 ^ by_byte[(crc ^ data[-1]) & 0xFF]
    return crc ^ 0xFFFFFFFF


def _fastest_crc32c() -> Callable[[int, bytes], int]:
    try:
        module = import_module("google_crc32c")  # optional dependency; hashes at 1 GB/s
    except ImportError:
        return crc32c
    extend: Callable[[int, bytes], int] = module.extend
    return extend


extend_crc32c: Final = _fastest_crc32c()
"""Extends a CRC-32C: `extend_crc32c(crc, data)`."""


def hash_steps(store: Store, revision: int) -> Steps[int]:
    """Compute HashKV at a readable `revision`.

    The hash is the same on all members with the same data, regardless of how far their compactions have progressed. It
    is the CRC-32C of "key" followed, in order, by every revision key and record that would survive a compaction. The
    hash at a negative revision covers no records.

    Source: etcd server/storage/mvcc/hash.go.
    """
    crc = extend_crc32c(0, b"key")
    compacted = store.compact_revision
    with store.pinned():
        runs = yield from _surviving_keys(store, compacted, revision)
        for rev_key, record in _hashed_records(store, merge(*runs), compacted, revision):
            crc = extend_crc32c(crc, rev_key)
            # A single value may be large, and hashing it in pure Python is slow.
            for at in range(0, len(record), SLICE_BYTES):
                part = record[at : at + SLICE_BYTES]
                crc = extend_crc32c(crc, part)
                yield 2 + len(part) // _HASHED_PER_UNIT
    return crc


def _hashed_records(
    store: Store, kept: Iterator[bytes], compacted: int, revision: int
) -> Iterator[tuple[bytes, bytes]]:
    """Yield revision keys and records in order: first those that survive the compaction, then later revisions."""
    for rev_key in kept:
        yield rev_key, store.fetch(rev_key)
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
