"""Writes sealed changes to LMDB in one transaction, on a worker thread."""

from __future__ import annotations

import errno
import os
import shutil
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import lmdb

from coord.server.runtime.invariant import invariant
from coord.server.storage.backend import APPLIED_INDEX, APPLIED_TERM, BUCKET_FORMATS, FORMAT_KEY, Bucket
from coord.server.storage.errors import BackendFailed, BackendFull
from coord.server.storage.files import DatabaseFiles
from coord.server.storage.overlay import Layer


def needed_format(transaction: lmdb.Transaction[bytes], databases: Mapping[Bucket, Any]) -> int:
    """Return the oldest format that can represent the stored data."""
    used = [number for bucket, number in BUCKET_FORMATS.items() if transaction.stat(databases[bucket])["entries"]]
    return max(used, default=1)


def write_format(transaction: lmdb.Transaction[bytes], databases: Mapping[Bucket, Any]) -> None:
    """Record the oldest format that covers the contents, so that downgrades work until a new feature is used."""
    version = needed_format(transaction, databases)
    transaction.put(FORMAT_KEY, version.to_bytes(2, "big"), db=databases[Bucket.META])


_NEARLY_FULL_BYTES = 4 << 20

# The states of a `FlushJob`.
PLANNED = "planned"
DONE = "done"
FULL = "full"
FAILED = "failed"


@dataclass(frozen=True, slots=True)
class Sizes:
    """The allocated and in-use sizes of an LMDB environment, in bytes."""

    allocated: int
    in_use: int


class FlushJob:
    """A flush that writes all sealed changes in one synced LMDB transaction, on a worker thread.

    Attributes:
        applied: The (index, term) on disk after the flush.
        state: Written by the worker, and read by the event loop once the worker has finished.
        sizes: The sizes of the environment after the flush.
    """

    def __init__(
        self,
        environment: lmdb.Environment,
        databases: Mapping[Bucket, Any],
        database_files: DatabaseFiles,
        layers: Mapping[Bucket, Layer],
        applied: tuple[int, int],
    ) -> None:
        self.applied = applied
        self.state = PLANNED
        self.sizes = Sizes(allocated=0, in_use=0)
        self._environment = environment
        self._databases = databases
        self._database_files = database_files
        self._layers = layers

    def run(self) -> None:
        """Write, commit and sync. Runs on a worker thread.

        Raises:
            BackendFull: If the disk is full. `begin_flush` then returns this job again.
            BackendFailed: On any other disk failure. The process must exit.
        """
        invariant(self.state in (PLANNED, FULL), "a flush must run only once", state=self.state)

        self.state = FAILED  # until it has succeeded, whatever is raised
        try:
            with self._environment.begin(write=True) as transaction:
                self._write(transaction)
            # LMDB commits and syncs the transaction when the block exits.
            self._database_files.after_commit(self._environment.copy)
        except (lmdb.Error, OSError) as error:
            raise self._failure(error) from error

        self.sizes = measure_sizes(self._environment, self._databases)
        self.state = DONE

    def _write(self, transaction: lmdb.Transaction[bytes]) -> None:
        for bucket, layer in self._layers.items():
            database = self._databases[bucket]
            if layer.values:
                with transaction.cursor(database) as cursor:
                    cursor.putmulti(layer.values.items())
            if layer.deleted:
                # `deque(…, maxlen=0)` consumes the iterator in C. A Python loop would hold the GIL and slow the event
                # loop down.
                deque(map(partial(transaction.delete, db=database), layer.deleted), maxlen=0)

        _write_applied(transaction, self._databases[Bucket.META], self.applied)
        write_format(transaction, self._databases)

    def _failure(self, error: Exception) -> BackendFull | BackendFailed:
        """Return the error to raise for a failed flush. If the disk is full, set `state` so that it may run again."""
        index, _ = self.applied
        is_full = (
            isinstance(error, lmdb.MapFullError)
            or _is_error(error, errno.ENOSPC)
            or _is_error(error, errno.EDQUOT)
            or self._is_short_write(error)
        )
        if is_full:
            self.state = FULL
            return BackendFull(f"no space to flush up to {index}: {error}")
        return BackendFailed(f"a flush up to {index} failed: {error}")

    def _is_short_write(self, error: Exception) -> bool:
        """Return True for an I/O error from LMDB while the disk is nearly full, which is how it reports a short write.

        Retrying is safe: the transaction was aborted, and the next one rewrites all of its pages.
        """
        if not isinstance(error, lmdb.Error) or os.strerror(errno.EIO) not in str(error):
            return False
        return shutil.disk_usage(self._environment.path()).free < _NEARLY_FULL_BYTES


def _write_applied(transaction: lmdb.Transaction[bytes], meta: Any, applied: tuple[int, int]) -> None:
    """Store the applied position in the same transaction as the changes."""
    index, term = applied
    transaction.put(APPLIED_INDEX, index.to_bytes(8, "big"), db=meta)
    transaction.put(APPLIED_TERM, term.to_bytes(8, "big"), db=meta)


def measure_sizes(environment: lmdb.Environment, databases: Mapping[Bucket, Any]) -> Sizes:
    """Return the sizes as of the last commit."""
    page_size = environment.stat()["psize"]

    with environment.begin() as transaction:
        # The environment's own statistics are those of the main database, which lists the others.
        statistics = [environment.stat()]
        statistics += [transaction.stat(database) for database in databases.values()]
    used_pages = 2  # the two meta pages
    for stats in statistics:
        used_pages += stats["branch_pages"] + stats["leaf_pages"] + stats["overflow_pages"]

    allocated_pages = environment.info()["last_pgno"] + 1
    return Sizes(allocated=allocated_pages * page_size, in_use=min(used_pages, allocated_pages) * page_size)


def _is_error(error: Exception, number: int) -> bool:
    """Return whether `error` stands for this error number."""
    if isinstance(error, OSError):
        return error.errno == number
    # LMDB's exceptions include only the error message, not the error number.
    return os.strerror(number) in str(error)
