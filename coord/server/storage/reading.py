"""Chunked reads from LMDB, and consistent views of the flushed data."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain, islice
from operator import itemgetter
from typing import Any

import lmdb

from coord.server.runtime.invariant import invariant
from coord.server.storage.backend import APPLIED_INDEX, APPLIED_TERM, FORMAT_KEY, Bucket, Pair


def read_format(transaction: lmdb.Transaction[bytes], databases: Mapping[Bucket, Any]) -> int:
    """Return the format version recorded in the database, or 1 if none is recorded."""
    stored = transaction.get(FORMAT_KEY, db=databases[Bucket.META])
    if not stored:
        return 1
    return int.from_bytes(stored, "big")


CHUNK = 2048
CHUNK_BYTES = 2 << 20
"""The maximum number of pairs and bytes read per call, which takes about 2 ms."""
_KEY = itemgetter(0)


def read_chunks(
    transaction: Callable[[], lmdb.Transaction[bytes]], database: Any, start: bytes, end: bytes | None
) -> Iterator[list[Pair]]:
    """Yield non-empty lists of pairs with start <= key < end, in order.

    `transaction()` is called for each chunk and no cursor stays open across a `yield`, because the read transaction may
    be renewed between chunks.
    """
    while chunk := _read_chunk(transaction(), database, start):
        last_key, _ = chunk[-1]
        if end is not None and last_key >= end:
            del chunk[bisect_left(chunk, end, key=_KEY) :]
            if chunk:
                yield chunk
            return

        start = last_key + b"\0"  # the next possible key
        yield chunk


def _read_chunk(transaction: lmdb.Transaction[bytes], database: Any, start: bytes) -> list[Pair]:
    """Return the pairs from `start` on, up to the limits for a chunk."""
    with transaction.cursor(database) as cursor:
        has_pairs = cursor.set_range(start) if start else cursor.first()
        if not has_pairs:
            return []

        chunk: list[Pair] = []
        size = 0
        for pair in islice(cursor.iternext(), CHUNK):
            _, value = pair
            chunk.append(pair)
            size += len(value)
            if size >= CHUNK_BYTES:
                break
        return chunk


def read_many(transaction: lmdb.Transaction[bytes], database: Any, keys: Sequence[bytes]) -> list[bytes]:
    """Return the values for `keys`, all of which must exist.

    Raises:
        InvariantBroken: If a key is missing.
    """
    with transaction.cursor(database) as cursor:
        pairs = cursor.getmulti(keys)
    invariant(len(pairs) == len(keys), "a requested key is missing", asked=len(keys), found=len(pairs))
    return [value for _, value in pairs]


def read_applied(transaction: lmdb.Transaction[bytes], meta: Any) -> tuple[int, int]:
    """Return the (index, term) of the last entry applied to the environment, or (0, 0) if there is none."""
    index = transaction.get(APPLIED_INDEX, db=meta)
    term = transaction.get(APPLIED_TERM, db=meta)
    if index is None or term is None:
        return 0, 0
    return int.from_bytes(index, "big"), int.from_bytes(term, "big")


class DatabaseReader:
    """A point-in-time view of the durable state. Use it from one thread at a time.

    LMDB cannot reuse pages that are visible to an open reader, so the file grows until the reader is closed.

    Attributes:
        applied: The (index, term) of the last applied entry.
        format: The format of the state.
    """

    def __init__(
        self, transaction: lmdb.Transaction[bytes], databases: Mapping[Bucket, Any], closed: Callable[[], None]
    ) -> None:
        self._transaction = transaction
        self._databases = databases
        self._closed: Callable[[], None] | None = closed
        self.applied = read_applied(transaction, databases[Bucket.META])
        self.format = read_format(transaction, databases)

    def get(self, bucket: Bucket, key: bytes) -> bytes | None:
        """Return the value for `key`, or None if it does not exist."""
        return self._transaction.get(key, db=self._databases[bucket])

    def scan(self, bucket: Bucket, start: bytes = b"", end: bytes | None = None) -> Iterator[Pair]:
        """Yield pairs with start <= key < end in key order."""
        return chain.from_iterable(self.chunks(bucket, start, end))

    def chunks(self, bucket: Bucket, start: bytes = b"", end: bytes | None = None) -> Iterator[list[Pair]]:
        """Like `scan`, but yield lists of pairs."""
        return read_chunks(lambda: self._transaction, self._databases[bucket], start, end)

    def close(self) -> None:
        """Close the transaction so that LMDB can reuse its pages."""
        if self._closed is not None:
            self._transaction.abort()
            self._closed()
            self._closed = None

    def __enter__(self) -> DatabaseReader:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()
