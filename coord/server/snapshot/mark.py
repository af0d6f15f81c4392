"""Adds the mark of an unfinished restore to the data of either server; see `coord._core.restore_mark`."""

from __future__ import annotations

import os
from collections.abc import Iterable
from hashlib import file_digest
from pathlib import Path

from coord._core.restore_mark import MARK_LEASE, MARK_TTL
from coord._system.files import open_private
from coord.server.state import lessor
from coord.server.storage import bbolt
from coord.server.storage.backend import Bucket, Pair


def with_mark(bucket: bytes, records: Iterable[Pair]) -> Iterable[Pair]:
    """Return the records of a bucket in order, including the mark if it belongs there."""
    if bucket != Bucket.LEASE.value.encode():
        return records

    leases = dict(records)  # a backup of an unfinished restore already has the mark
    leases[MARK_LEASE.to_bytes(8)] = lessor.encode(lessor.Lease(id=MARK_LEASE, ttl=MARK_TTL))
    return sorted(leases.items())


def write_marked_copy(database: bbolt.Database, path: Path) -> None:
    """Create a snapshot file with the records of `database` and the mark, for etcdutl to restore.

    Raises:
        OSError: If the file exists or cannot be written.
    """
    names = sorted({*database.buckets, Bucket.LEASE.value.encode()})
    buckets = [(name, with_mark(name, database.scan(name))) for name in names]

    descriptor = open_private(path, os.O_CREAT | os.O_EXCL)
    try:
        with open(descriptor, "r+b") as file:
            # The two meta pages come first, but they depend on the size of the rest.
            start = file.seek(2 * bbolt.PAGE)
            file.writelines(bbolt.tree_pages(buckets))
            meta_pages = bbolt.first_pages(file.tell() - start)
            file.seek(0)
            file.write(meta_pages)

            file.seek(0)
            file.write(file_digest(file, "sha256").digest())
    except BaseException:
        path.unlink()
        raise
