"""The on-disk backend: LMDB with an overlay of unflushed changes. See `backend.py` for the guarantees."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any

import lmdb

from coord._system.files import REPLACES_OPEN_FILES, SPARSE_MAPS, make_private_directory, open_private
from coord.server.runtime.invariant import invariant
from coord.server.storage.backend import FORMAT, Bucket
from coord.server.storage.errors import BackendFailed, BackendFull, UnsupportedFormat
from coord.server.storage.files import DATABASE_FILE, DatabaseFiles, Files, RealFiles
from coord.server.storage.flush import DONE, FAILED, FULL, FlushJob, measure_sizes
from coord.server.storage.overlay import BucketOverlay
from coord.server.storage.reading import DatabaseReader, read_applied, read_chunks, read_format, read_many

OVERLAY_LIMIT = 128 << 20
"""The overlay size in bytes above which `lagging` is true."""

_MAP_RESERVE = 16 << 20  # added to the estimated size of a flush, for free lists and split pages
_FLUSH_PAGES = 4  # a flush may copy each record's path to the root before freeing the old pages
_READERS_MAX = 512
_LOCK_FILE_BYTES = 64 * (_READERS_MAX + 2)  # a cache line for each reader, and a header
_COPY = "copy"


def default_map_size(quota: int) -> int:
    """Return the size of the memory map for a quota in bytes.

    The map is oversized on systems with sparse files. Elsewhere it starts small and grows with the data.
    """
    if SPARSE_MAPS:
        return max(16 << 30, 8 * quota)
    return 2 * _MAP_RESERVE


class LmdbBackend:
    """The durable backend.

    All methods must be called on the event loop thread. Only `FlushJob.run`, `write_copy`, `finish_copy` and an open
    `DatabaseReader` may be used on other threads.

    Attributes:
        applied: The last sealed (index, term). At startup, the position of the durable state.
        durable_applied: The (index, term) of the newest synced commit. The log may be purged up to it.
        pending_bytes: The estimated size of all unflushed changes.
    """

    def __init__(
        self,
        environment: lmdb.Environment,
        database_files: DatabaseFiles,
        databases: dict[Bucket, Any],
        overlay_limit: int,
    ) -> None:
        """Internal. Use `open`."""
        self._environment = environment
        self._database_files = database_files
        self._databases = databases

        self._overlays = {bucket: BucketOverlay() for bucket in Bucket}
        self._overlay_limit = overlay_limit or OVERLAY_LIMIT
        self._unsealed: dict[Bucket, BucketOverlay] = {}  # the overlays that have fresh changes
        self.pending_bytes = 0
        self._sealed_bytes = 0  # the part of `pending_bytes` that the next flush can write
        self._frozen_bytes = 0  # the part that the current flush is writing

        self._read_transaction = environment.begin()
        self.applied = self.durable_applied = read_applied(self._read_transaction, databases[Bucket.META])
        self._sizes = measure_sizes(environment, databases)
        self._job: FlushJob | None = None
        self._readers: set[object] = set()  # a token for each open `DatabaseReader`
        self._replaced_file: int | None = None  # a descriptor, from `adopt_copy` until `finish_copy`

    @classmethod
    def open(cls, files: Files, directory: Path, *, map_size: int = 0, overlay_limit: int = 0) -> LmdbBackend:
        """Open the backend in `directory`, creating it if necessary. Both sizes are in bytes; 0 selects the default.

        Raises:
            UnsupportedFormat: If it was written by a newer version.
            BackendFailed: If LMDB cannot open it.
        """
        database_files = files.database(directory)
        shutil.rmtree(database_files.directory / _COPY, ignore_errors=True)  # left over from a crash

        try:
            _create_lock_file(database_files.directory / "lock.mdb")
            environment = _open_environment(database_files, map_size or default_map_size(0))
        except (lmdb.Error, OSError) as error:
            raise BackendFailed(f"{directory} cannot be opened: {error}") from error

        try:
            environment.reader_check()  # frees the reader slots of processes that have died
            databases = _open_databases(environment)
            _check_format(environment, databases, directory)
            files.sync_directory(directory)  # LMDB does not sync the directory entry of its new file
            database_files.after_commit(environment.copy)
        except (lmdb.Error, OSError, UnsupportedFormat) as error:
            environment.close()
            database_files.close()
            if isinstance(error, UnsupportedFormat):
                raise
            raise BackendFailed(f"{directory} cannot be opened: {error}") from error

        return cls(environment, database_files, databases, overlay_limit or OVERLAY_LIMIT)

    def get(self, bucket: Bucket, key: bytes) -> bytes | None:
        """Return the value for `key`, or None if it does not exist."""
        is_changed, value = self._overlays[bucket].find(key)
        if is_changed:
            return value
        return self._read_transaction.get(key, None, self._databases[bucket])

    def get_many(self, bucket: Bucket, keys: Sequence[bytes]) -> list[bytes]:
        """Return the values for `keys`, in order.

        Raises:
            InvariantBroken: If a key is missing.
        """
        overlay = self._overlays[bucket]
        database = self._databases[bucket]
        if overlay.empty:
            return read_many(self._read_transaction, database, keys)

        # Take what the overlay has, and fill the gaps from LMDB.
        unflushed = overlay.find_many(keys)
        missing = [key for key, value in zip(keys, unflushed, strict=True) if value is None]
        stored: Iterator[bytes] = iter(())
        if missing:
            stored = iter(read_many(self._read_transaction, database, missing))
        return [next(stored) if value is None else value for value in unflushed]

    def put(self, bucket: Bucket, key: bytes, value: bytes) -> None:
        """Set `key`. The change becomes durable once it has been sealed and flushed."""
        overlay = self._overlays[bucket]
        self._unsealed[bucket] = overlay
        overlay.put(key, value)
        self.pending_bytes += len(key) + len(value) + _LMDB_RECORD_OVERHEAD

    def put_many(self, bucket: Bucket, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Like `put`, for each key and the value at the same position."""
        overlay = self._overlays[bucket]
        self._unsealed[bucket] = overlay
        overlay.put_many(keys, values)
        self.pending_bytes += sum(map(len, keys)) + sum(map(len, values)) + len(keys) * _LMDB_RECORD_OVERHEAD

    def delete(self, bucket: Bucket, key: bytes) -> None:
        """Delete `key`, whether or not it exists."""
        overlay = self._overlays[bucket]
        self._unsealed[bucket] = overlay
        overlay.delete(key)
        self.pending_bytes += len(key) + _LMDB_RECORD_OVERHEAD

    def scan(self, bucket: Bucket, start: bytes = b"", end: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
        """Yield pairs with start <= key < end in key order. Flushes may run during the scan, but writes may not."""
        stored = read_chunks(lambda: self._read_transaction, self._databases[bucket], start, end)
        overlay = self._overlays[bucket]
        if overlay.empty:
            return chain.from_iterable(stored)
        return overlay.merged_with(stored, start, end)

    def seal(self, index: int, term: int) -> None:
        """Mark all effects up to the log position (index, term) as written and eligible for flushing."""
        invariant((index, term) >= self.applied, "the sealed position regressed", index=index, before=self.applied)

        while self._unsealed:
            _, overlay = self._unsealed.popitem()
            overlay.seal()
        self._sealed_bytes = self.pending_bytes - self._frozen_bytes
        self.applied = (index, term)

    @property
    def format(self) -> int:
        """The format of the durable state."""
        return read_format(self._read_transaction, self._databases)

    @property
    def lagging(self) -> bool:
        """True if the overlay exceeds its limit. Writes must then wait for a flush."""
        return self.pending_bytes > self._overlay_limit

    @property
    def size(self) -> int:
        """Bytes allocated on disk, plus an estimate of the unflushed data."""
        return self._sizes.allocated + self.pending_bytes

    @property
    def size_in_use(self) -> int:
        """Bytes in pages that contain records. The rest of `size` can be reused."""
        return self._sizes.in_use + self.pending_bytes

    def begin_flush(self) -> FlushJob | None:
        """Return a job that flushes the sealed changes, for a worker to `run()`.

        The result is None if there is nothing to flush or a flush is already running. A job that failed because the
        disk was full is returned again, since its changes are the oldest and must be flushed first.
        """
        if self._job is not None:
            if self._job.state != FULL:
                return None
            self._grow_map()
            return self._job

        if self.applied == self.durable_applied and not self._sealed_bytes:
            return None

        layers = {bucket: overlay.freeze() for bucket, overlay in self._overlays.items() if overlay.sealed.has_changes}
        self._frozen_bytes = self._sealed_bytes
        self._sealed_bytes = 0

        self._grow_map()
        self._job = FlushJob(self._environment, self._databases, self._database_files, layers, applied=self.applied)
        return self._job

    def finish_flush(self, job: FlushJob) -> None:
        """Renew the read transaction after `job` has run, then drop the flushed changes from the overlay."""
        invariant(job is self._job, "flushes must finish in order")
        invariant(job.state == DONE, "a flush was finished before it succeeded", state=job.state)

        self._renew_transaction()
        for overlay in self._overlays.values():
            overlay.drop_frozen()

        self.pending_bytes -= self._frozen_bytes
        self._frozen_bytes = 0
        self.durable_applied = job.applied
        self._sizes = job.sizes
        self._job = None

    def flush(self) -> None:
        """Flush the sealed changes and wait for the disk.

        This blocks the event loop. It is meant for shutdown and tools.

        Raises:
            BackendFull: If the disk is full.
            BackendFailed: If the disk failed.
        """
        while job := self.begin_flush():
            job.run()
            self.finish_flush(job)

    def database_reader(self) -> DatabaseReader:
        """Return a reader of the last commit for a worker thread. The file grows until the reader is closed."""
        token = object()
        reader = DatabaseReader(self._environment.begin(), self._databases, lambda: self._readers.discard(token))
        self._readers.add(token)
        return reader

    def write_copy(self) -> None:
        """Write a densely packed copy for `adopt_copy`. Runs on a worker thread while flushes are suspended.

        Raises:
            BackendFull: If the copy cannot be written, most likely for lack of space. The database is unchanged.
        """
        copy = self._database_files.directory / _COPY
        try:
            shutil.rmtree(copy, ignore_errors=True)
            copy.mkdir(mode=0o700)
            with self.database_reader() as reader:
                _copy_records(reader, copy, self._sizes.in_use + _MAP_RESERVE)
            with open(copy / DATABASE_FILE, "r+b") as file:
                os.fsync(file.fileno())
        except (lmdb.Error, OSError) as error:
            shutil.rmtree(copy, ignore_errors=True)
            # LMDB reports a write that only partly fits as "Input/output error".
            raise BackendFull(
                f"the database could not be copied, probably because the disk is full: {error}"
            ) from error

    def adopt_copy(self) -> bool:
        """Replace the database with the copy, or return False if a reader or flush uses it. Then call `finish_copy`.

        This blocks on a directory sync, because later flushes would be lost if a crash restored the old file.
        """
        directory = self._database_files.directory
        if self._readers or self._job is not None:
            return False

        map_size = self._environment.info()["map_size"]
        self._read_transaction.abort()
        self._environment.close()
        if REPLACES_OPEN_FILES:  # otherwise the rename would free the file's blocks, on the event loop
            self._replaced_file = open_private(directory / DATABASE_FILE)
        RealFiles().replace_database(directory / _COPY, directory)

        self._environment = _open_environment(self._database_files, map_size)
        self._databases = _open_databases(self._environment)
        self._read_transaction = self._environment.begin()
        self._sizes = measure_sizes(self._environment, self._databases)
        return True

    def finish_copy(self) -> None:
        """Free the replaced file or the unused copy. Runs on a worker thread, because gigabytes take seconds."""
        shutil.rmtree(self._database_files.directory / _COPY, ignore_errors=True)
        if self._replaced_file is not None:
            os.close(self._replaced_file)
            self._replaced_file = None

    @property
    def in_use(self) -> bool:
        """True while a `DatabaseReader` is open."""
        return bool(self._readers)

    def reopen(self, files: Files, directory: Path, source: Path | None = None) -> None:
        """Switch to the database that has replaced this one in `directory`. Unflushed changes are dropped.

        With `source`, the replacement is moved from there while this database is closed.
        """
        map_size = self._environment.info()["map_size"]
        self.close()
        if source is not None:
            files.replace_database(source, directory)

        # The whole state machine holds references to this object, so it adopts the new backend's fields.
        reopened = self.open(files, directory, map_size=map_size, overlay_limit=self._overlay_limit)
        vars(self).update(vars(reopened))

    def close(self) -> None:
        """Close the files. Unflushed changes can be recovered from the log."""
        invariant(self._job is None or self._job.state in (FULL, FAILED, DONE), "closed while a flush is running")
        invariant(not self._readers, "closed while snapshot readers are open", open=len(self._readers))

        self._read_transaction.abort()
        self._environment.close()
        self._database_files.close()

    def _renew_transaction(self) -> None:
        self._read_transaction.abort()
        self._read_transaction = self._environment.begin()

    def _grow_map(self) -> None:
        """Grow the memory map if the next flush might not fit.

        LMDB allows this only while no transaction is open, so it is skipped while there is a `DatabaseReader`.
        """
        map_size = self._environment.info()["map_size"]
        # A compaction may remove one small record from every page, in which case all pages are rewritten before any are
        # freed.
        need = self._sizes.allocated + self._sizes.in_use + _FLUSH_PAGES * self._frozen_bytes + _MAP_RESERVE
        if need <= map_size or self._readers:
            return

        self._read_transaction.abort()
        self._environment.set_mapsize(max(2 * map_size, need))
        self._read_transaction = self._environment.begin()


def _copy_records(reader: DatabaseReader, directory: Path, map_size: int) -> None:
    """Write all records to a new database, without syncing it.

    LMDB's own compacting copy keeps each page as it is, and deletions can leave all pages three quarters empty.
    """
    with _open_lmdb(directory, map_size, sync=False, lock=False) as copy:
        for bucket, database in _open_databases(copy).items():
            for chunk in reader.chunks(bucket):
                # A transaction keeps its pages in memory, so each chunk has its own.
                with copy.begin(write=True) as transaction, transaction.cursor(database) as cursor:
                    _, added = cursor.putmulti(chunk, append=True)
                invariant(added == len(chunk), "the database's keys are out of order", bucket=bucket.value)


def _create_lock_file(path: Path) -> None:
    """Create LMDB's lock file with all its blocks allocated, unless it exists.

    LMDB would create a sparse file and map it. On a full disk, the first access would then raise SIGBUS.
    """
    if path.exists():
        return

    make_private_directory(path.parent)
    try:
        with open(open_private(path, os.O_CREAT | os.O_EXCL), "wb") as file:
            file.write(bytes(_LOCK_FILE_BYTES))
    except OSError:
        path.unlink(missing_ok=True)
        raise


def _open_environment(database_files: DatabaseFiles, map_size: int) -> lmdb.Environment:
    return _open_lmdb(
        database_files.directory,
        map_size,
        max_readers=_READERS_MAX,
        writemap=False,  # True would let stray memory writes reach the disk and make the file as large as the map
        sync=database_files.sync,
        metasync=database_files.sync,
    )


def _open_lmdb(directory: Path, map_size: int, **options: Any) -> lmdb.Environment:
    """Open or create a database in a directory that already exists."""
    # With create=True, lmdb calls mkdir() with a UTF-8 path. Windows reads that in its code page, and so fails below a
    # folder whose name is not ASCII, even if the directory exists.
    return lmdb.open(str(directory), create=False, map_size=map_size, max_dbs=len(Bucket), mode=0o600, **options)


def _open_databases(environment: lmdb.Environment) -> dict[Bucket, Any]:
    with environment.begin(write=True) as transaction:
        return {bucket: environment.open_db(bucket.value.encode(), txn=transaction) for bucket in Bucket}


def _check_format(environment: lmdb.Environment, databases: Mapping[Bucket, Any], directory: Path) -> None:
    """Raise `UnsupportedFormat` unless this version can read the database."""
    with environment.begin() as transaction:
        version = read_format(transaction, databases)
    if 1 <= version <= FORMAT:
        return

    writer = "a newer version of coord; run that version" if version > FORMAT else "an unknown version of coord"
    raise UnsupportedFormat(f"{directory}: backend format {version} was written by {writer} (this one reads {FORMAT})")


_LMDB_RECORD_OVERHEAD = 48
"""LMDB's approximate overhead per record, in bytes."""
