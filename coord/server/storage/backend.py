"""The backend: a durable map of byte strings in named buckets, on which the state machine is built.

`LmdbBackend` stores the map in LMDB. Writes go to an overlay in memory first, and a flush on a worker thread moves them
to LMDB. `MemoryBackend` is for tests, the simulator and `memory://`.

The log position up to which all effects have been written is set by `seal`. Four rules ensure that a crash never
exposes a state that did not exist:

1. Overlay entries are dropped only after their flush has been reported and the read transaction has been renewed. So no
   read misses them in between.
2. A flush contains all changes up to a sealed position, never a part of a log entry, and stores the position in the
   same LMDB transaction.
3. `durable_applied` is the position of a synced commit. The log may be purged only up to it.
4. The overlay is bounded: while `lagging` is true, the server delays writes.
"""

from __future__ import annotations

import enum
import errno
import os
import shutil
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from heapq import merge as merge_sorted
from itertools import chain, islice
from operator import itemgetter
from pathlib import Path
from typing import Any, Protocol

import lmdb

from coord._system.files import SPARSE_MAPS
from coord.server.invariant import DEEP, invariant
from coord.server.storage.files import (
    DATABASE_FILE,
    BackendFailed,
    BackendFull,
    DatabaseFiles,
    Files,
    RealFiles,
    UnsupportedFormat,
)


class Bucket(enum.Enum):
    """The buckets of the backend. The value is the name on disk."""

    KEY = "key"  # 17-byte revision -> encoded mvccpb.KeyValue; 18 bytes with a trailing "t" for a tombstone
    LEASE = "lease"  # 8-byte big-endian lease id -> lease record
    META = "meta"  # applied index and term, compaction marks, format version
    ALARM = "alarm"  # member id and alarm type -> empty
    MEMBERS = "members"
    AUTH = "auth"
    AUTH_USERS = "authUsers"
    AUTH_ROLES = "authRoles"
    V2 = "v2"  # nodes and recent events of the v2 API

    # Every read looks up its bucket in a dict. `Enum.__hash__` is a Python function that takes as long as the read
    # itself.
    __hash__ = object.__hash__


class Backend(Protocol):
    """A durable map of byte strings in named buckets, as the state machine uses it.

    Reads see all writes immediately. Writes become durable with a later flush. All methods are called on the event loop
    of the server. None of them waits for the disk, except `scan` at startup.
    """

    def get(self, bucket: Bucket, key: bytes) -> bytes | None: ...

    def get_many(self, bucket: Bucket, keys: Sequence[bytes]) -> list[bytes]:
        """Return the values of `keys` in their order. Every key must exist.

        Raises:
            InvariantBroken: If a key is missing.
        """
        ...

    def put(self, bucket: Bucket, key: bytes, value: bytes) -> None: ...

    def delete(self, bucket: Bucket, key: bytes) -> None: ...

    def scan(self, bucket: Bucket, start: bytes = b"", end: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
        """Yield pairs with start <= key < end in key order. The bucket must not change meanwhile."""
        ...

    def seal(self, index: int, term: int) -> None:
        """Declare that all effects up to the log position (index, term) have been written. A flush may include them."""
        ...

    @property
    def applied(self) -> tuple[int, int]:
        """The last sealed (index, term). After a start, the position of the durable state."""
        ...

    @property
    def size(self) -> int:
        """Bytes allocated on disk, plus an estimate of what is not flushed yet."""
        ...

    @property
    def size_in_use(self) -> int: ...


OVERLAY_LIMIT = 128 << 20
"""The size of the overlay in bytes above which `lagging` is true."""

_MAP_RESERVE = 16 << 20  # added to the estimated size of a flush, for free lists and split pages
_FLUSH_PAGES = 4  # a flush may copy the path from each record to the root before it frees the old pages
_READERS_MAX = 512
_COPY = "copy"


def default_map_size(quota: int) -> int:
    """Return the size of the memory map for a quota in bytes.

    It is generous where only written pages use disk space. Elsewhere it starts small and grows with the data.
    """
    return max(16 << 30, 8 * quota) if SPARSE_MAPS else 2 * _MAP_RESERVE


class LmdbBackend:
    """The durable backend.

    All methods must be called on the thread of the event loop. Only `FlushJob.run` and an open `SnapshotReader` may be
    used on other threads.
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
        self._fresh_bytes = 0
        self._sealed_bytes = 0
        self._frozen_bytes = 0
        self._read_transaction = environment.begin()
        self._applied = self._durable_applied = _read_applied(self._read_transaction, databases[Bucket.META])
        self._sizes = _measure(environment, databases)
        self._job: FlushJob | None = None
        self._readers: set[object] = set()

    @classmethod
    def open(cls, files: Files, directory: Path, *, map_size: int = 0, overlay_limit: int = 0) -> LmdbBackend:
        """Open the backend in `directory`, creating it if necessary.

        Raises:
            UnsupportedFormat: If it was written by a newer version.
            BackendFailed: If LMDB cannot open it.
        """
        database_files = files.database(directory)
        try:
            environment = _open_environment(database_files, map_size or default_map_size(0))
        except lmdb.Error as error:
            raise BackendFailed(f"{directory} cannot be opened: {error}") from error
        try:
            environment.reader_check()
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
        """Return the value of `key`, or None if there is none."""
        found, value = self._overlays[bucket].find(key)
        return value if found else self._read_transaction.get(key, None, self._databases[bucket])

    def get_many(self, bucket: Bucket, keys: Sequence[bytes]) -> list[bytes]:
        """Return the values of `keys` in their order.

        Raises:
            InvariantBroken: If a key is missing.
        """
        overlay, database = self._overlays[bucket], self._databases[bucket]
        if overlay.empty:
            return _read_many(self._read_transaction, database, keys)
        found = overlay.find_many(keys)
        missing = [key for key, value in zip(keys, found, strict=True) if value is None]
        stored = iter(_read_many(self._read_transaction, database, missing) if missing else ())
        return [next(stored) if value is None else value for value in found]

    def put(self, bucket: Bucket, key: bytes, value: bytes) -> None:
        """Set `key`. The change becomes durable with the next flush after the next seal."""
        self._overlays[bucket].put(key, value)
        self._fresh_bytes += len(key) + len(value) + _LMDB_RECORD_OVERHEAD

    def delete(self, bucket: Bucket, key: bytes) -> None:
        """Delete `key`, whether or not it exists."""
        self._overlays[bucket].delete(key)
        self._fresh_bytes += len(key) + _LMDB_RECORD_OVERHEAD

    def scan(self, bucket: Bucket, start: bytes = b"", end: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
        """Yield pairs with start <= key < end in key order. Flushes may run meanwhile, but not writes."""
        stored = _read_chunks(lambda: self._read_transaction, self._databases[bucket], start, end)
        overlay = self._overlays[bucket]
        return chain.from_iterable(stored) if overlay.empty else overlay.merged_with(stored, start, end)

    def seal(self, index: int, term: int) -> None:
        """Declare that all effects up to the log position (index, term) have been written. A flush may include them."""
        invariant((index, term) >= self._applied, "the sealed position went back", index=index, before=self._applied)
        for overlay in self._overlays.values():
            fresh = overlay.fresh
            if fresh.keys or fresh.deleted:  # inlined, because it runs for every entry and bucket
                overlay.seal()
                if DEEP:
                    overlay.check()
        self._sealed_bytes += self._fresh_bytes
        self._fresh_bytes = 0
        self._applied = (index, term)

    @property
    def applied(self) -> tuple[int, int]:
        """The last sealed (index, term). After a start, the position of the durable state."""
        return self._applied

    @property
    def format(self) -> int:
        """The format of the durable state."""
        return _stored_format(self._read_transaction, self._databases)

    @property
    def durable_applied(self) -> tuple[int, int]:
        """The (index, term) of the newest synced commit. The log may be purged up to it."""
        return self._durable_applied

    @property
    def pending_bytes(self) -> int:
        """The estimated size of all changes that no finished flush contains."""
        return self._fresh_bytes + self._sealed_bytes + self._frozen_bytes

    @property
    def lagging(self) -> bool:
        """True if the overlay exceeds its limit. Writes must then wait for a flush."""
        return self.pending_bytes > self._overlay_limit

    @property
    def size(self) -> int:
        """Bytes allocated on disk, plus an estimate of what is not flushed yet."""
        return self._sizes.allocated + self.pending_bytes

    @property
    def size_in_use(self) -> int:
        """Bytes of the pages that contain records. The rest of `size` can be reused."""
        return min(self._sizes.in_use + self.pending_bytes, self.size)

    def begin_flush(self) -> FlushJob | None:
        """Return a job that flushes the sealed changes, for a worker to `run()`.

        Returns None if there is nothing to flush or a flush is running. A job that failed because the disk was full is
        returned again: its changes are the oldest and must be flushed first.
        """
        if self._job is not None:
            if self._job.state != FULL:
                return None
            self._grow_map()
            return self._job
        if self._applied == self._durable_applied and not self._sealed_bytes:
            return None
        layers = {bucket: overlay.freeze() for bucket, overlay in self._overlays.items() if overlay.sealed.has_changes}
        self._frozen_bytes, self._sealed_bytes = self._sealed_bytes, 0
        self._grow_map()
        self._job = FlushJob(self._environment, self._databases, self._database_files, layers, self._applied)
        return self._job

    def finish_flush(self, job: FlushJob) -> None:
        """Renew the read transaction after `job` has run, then drop the flushed changes from the overlay."""
        invariant(job is self._job, "flushes must finish in order")
        invariant(job.state == DONE, "a flush was finished before it succeeded", state=job.state)
        self._renew_transaction()
        for overlay in self._overlays.values():
            overlay.drop_frozen()
        self._frozen_bytes = 0
        self._durable_applied = job.applied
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

    def snapshot_reader(self) -> SnapshotReader:
        """Return a reader of the last commit for a worker thread. Close it soon, because the file grows meanwhile."""
        token = object()
        reader = SnapshotReader(self._environment.begin(), self._databases, lambda: self._readers.discard(token))
        self._readers.add(token)
        return reader

    def copy_without_free_pages(self) -> None:
        """Write a copy for `adopt_copy`. Runs on a worker thread, while there are no flushes.

        Raises:
            BackendFull: If it cannot be written, most likely for lack of space. The database is unchanged.
        """
        copy = self._database_files.directory / _COPY
        try:
            shutil.rmtree(copy, ignore_errors=True)  # left by a crash
            copy.mkdir(mode=0o700)
            self._environment.copy(str(copy), compact=True)
            (copy / DATABASE_FILE).chmod(0o600)  # LMDB ignores the mode of the environment
            with open(copy / DATABASE_FILE, "r+b") as file:
                os.fsync(file.fileno())
        except (lmdb.Error, OSError) as error:
            shutil.rmtree(copy, ignore_errors=True)
            raise BackendFull(f"the database could not be copied: {error}") from error

    def adopt_copy(self) -> bool:
        """Replace the database with the copy. If the old file is in use, remove the copy and return False.

        This waits for the sync of a directory. Later flushes would be lost if a crash brought the old file back.
        """
        directory = self._database_files.directory
        if self._readers or self._job is not None:
            shutil.rmtree(directory / _COPY, ignore_errors=True)
            return False
        map_size = self._environment.info()["map_size"]
        self._read_transaction.abort()
        self._environment.close()
        RealFiles().replace_database(directory / _COPY, directory)
        self._environment = _open_environment(self._database_files, map_size)
        self._databases = _open_databases(self._environment)
        self._read_transaction = self._environment.begin()
        self._sizes = _measure(self._environment, self._databases)
        return True

    @property
    def in_use(self) -> bool:
        """True while a `SnapshotReader` is open."""
        return bool(self._readers)

    def reopen(self, files: Files, directory: Path) -> None:
        """Switch to the database that has replaced this one in `directory`. Unflushed changes are dropped."""
        map_size = self._environment.info()["map_size"]
        self.close()
        # The whole state machine refers to this object, so it takes over the new one's fields.
        vars(self).update(vars(self.open(files, directory, map_size=map_size, overlay_limit=self._overlay_limit)))

    def close(self) -> None:
        """Close the files. Changes that were not flushed are in the log."""
        invariant(self._job is None or self._job.state in (FULL, FAILED, DONE), "closed while a flush is running")
        invariant(not self._readers, "closed while snapshot readers are open", open=len(self._readers))
        self._read_transaction.abort()
        self._environment.close()
        self._database_files.close()

    def _renew_transaction(self) -> None:
        self._read_transaction.abort()
        self._read_transaction = self._environment.begin()

    def _grow_map(self) -> None:
        """Map more address space if the next flush might not fit. No transaction may be open meanwhile."""
        map_size = self._environment.info()["map_size"]
        # A compaction may remove one small record from every page. All pages are then written again before any is free.
        need = self._sizes.allocated + self._sizes.in_use + _FLUSH_PAGES * self._frozen_bytes + _MAP_RESERVE
        if need <= map_size or self._readers:
            return
        self._read_transaction.abort()
        self._environment.set_mapsize(max(2 * map_size, need))
        self._read_transaction = self._environment.begin()


def _open_environment(database_files: DatabaseFiles, map_size: int) -> lmdb.Environment:
    return lmdb.open(
        str(database_files.directory),
        map_size=map_size,
        max_dbs=len(Bucket),
        max_readers=_READERS_MAX,
        writemap=False,  # with it, stray memory writes reach the disk and the file has the size of the map
        sync=database_files.sync,
        metasync=database_files.sync,
        mode=0o600,
    )


def _open_databases(environment: lmdb.Environment) -> dict[Bucket, Any]:
    with environment.begin(write=True) as transaction:
        return {bucket: environment.open_db(bucket.value.encode(), txn=transaction) for bucket in Bucket}


def _check_format(environment: lmdb.Environment, databases: Mapping[Bucket, Any], directory: Path) -> None:
    with environment.begin() as transaction:
        version, needed = _stored_format(transaction, databases), _needed_format(transaction, databases)
    if not 1 <= version <= FORMAT:
        age = "a newer version of coord; run that version" if version > FORMAT else "an unknown version of coord"
        raise UnsupportedFormat(f"{directory}: backend format {version} was written by {age} (this one reads {FORMAT})")
    if version < needed:  # the first servers with users stored them as format 1
        with environment.begin(write=True) as transaction:
            _write_format(transaction, databases)


def _stored_format(transaction: lmdb.Transaction[bytes], databases: Mapping[Bucket, Any]) -> int:
    return int.from_bytes(transaction.get(FORMAT_KEY, db=databases[Bucket.META]) or b"\1", "big")


def _needed_format(transaction: lmdb.Transaction[bytes], databases: Mapping[Bucket, Any]) -> int:
    used = (number for bucket, number in BUCKET_FORMATS.items() if transaction.stat(databases[bucket])["entries"])
    return max(used, default=1)


def _write_format(transaction: lmdb.Transaction[bytes], databases: Mapping[Bucket, Any]) -> None:
    """Store the oldest format that covers the contents, so that a downgrade works until a new feature is used."""
    transaction.put(FORMAT_KEY, _needed_format(transaction, databases).to_bytes(2, "big"), db=databases[Bucket.META])


# --- Flushing

FORMAT = 2
"""The newest format. Formats are numbered like `version.DATA_VERSION`."""

BUCKET_FORMATS = {Bucket.AUTH: 2, Bucket.AUTH_USERS: 2, Bucket.AUTH_ROLES: 2, Bucket.V2: 2}
"""The format of a database with records in these buckets. Older servers would ignore them, and so let everybody in."""

_NEARLY_FULL_BYTES = 4 << 20
PLANNED, DONE, FULL, FAILED = "planned", "done", "full", "failed"


@dataclass(frozen=True, slots=True)
class Sizes:
    """Sizes of an LMDB environment in bytes: allocated in the file, and used by records."""

    allocated: int
    in_use: int


class FlushJob:
    """One flush: writes all sealed changes in one synced LMDB transaction, on a worker thread.

    Attributes:
        applied: The (index, term) that the disk contains after the flush.
        state: Written by the worker. The event loop reads it after the worker has finished.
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
        self.sizes = Sizes(0, 0)
        self._environment = environment
        self._databases = databases
        self._database_files = database_files
        self._layers = layers

    def run(self) -> None:
        """Write, commit and sync. Runs on a worker thread.

        Raises:
            BackendFull: If the disk is full. `begin_flush` then returns this job again.
            BackendFailed: If the disk failed in another way. The process must end.
        """
        invariant(self.state in (PLANNED, FULL), "a flush must run only once", state=self.state)
        self.state = FAILED
        try:
            with self._environment.begin(write=True) as transaction:
                self._write(transaction)
            # LMDB has committed and synced the transaction when the block ends.
            self._database_files.after_commit(self._environment.copy)
        except (lmdb.Error, OSError) as error:
            raise self._failure(error) from error
        self.sizes = _measure(self._environment, self._databases)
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
        _write_format(transaction, self._databases)

    def _failure(self, error: Exception) -> BackendFull | BackendFailed:
        full = isinstance(error, lmdb.MapFullError) or _error_number(error) in (errno.ENOSPC, errno.EDQUOT)
        if full or self._is_short_write(error):
            self.state = FULL
            return BackendFull(f"no space to flush up to {self.applied[0]}: {error}")
        return BackendFailed(f"a flush up to {self.applied[0]} failed: {error}")

    def _is_short_write(self, error: Exception) -> bool:
        """Return True if LMDB reported an I/O error because a full disk accepted only a part of a write.

        Trying again is safe: the transaction was aborted, and the next one writes all of its pages again.
        """
        if not isinstance(error, lmdb.Error) or os.strerror(errno.EIO) not in str(error):
            return False
        return shutil.disk_usage(self._environment.path()).free < _NEARLY_FULL_BYTES


def _write_applied(transaction: lmdb.Transaction[bytes], meta: Any, applied: tuple[int, int]) -> None:
    """Store the applied position in the same transaction as the changes."""
    index, term = applied
    transaction.put(APPLIED_INDEX, index.to_bytes(8, "big"), db=meta)
    transaction.put(APPLIED_TERM, term.to_bytes(8, "big"), db=meta)


def _error_number(error: Exception) -> int | None:
    """Return the errno of `error`. LMDB includes it only in the message text."""
    if isinstance(error, OSError):
        return error.errno
    text = str(error)
    for number in (errno.ENOSPC, errno.EDQUOT):
        if os.strerror(number) in text:
            return number
    return None


def _measure(environment: lmdb.Environment, databases: Mapping[Bucket, Any]) -> Sizes:
    """Return the sizes as of the last commit."""
    page = environment.stat()["psize"]
    pages = 2  # the two meta pages
    with environment.begin() as transaction:
        for database in (None, *databases.values()):
            stats = transaction.stat(database) if database is not None else environment.stat()
            pages += stats["branch_pages"] + stats["leaf_pages"] + stats["overflow_pages"]
    return Sizes((environment.info()["last_pgno"] + 1) * page, pages * page)


# --- Reading LMDB

CHUNK = 2048
CHUNK_BYTES = 2 << 20
"""The number of pairs and bytes read in one call; takes about 2 ms."""

APPLIED_INDEX = b"consistent_index"
APPLIED_TERM = b"term"
FORMAT_KEY = b"coordFormat"
"""Keys of the META bucket that belong to the storage layer. The first two have the same names as in etcd."""
_KEY = itemgetter(0)


def _read_chunks(
    transaction: Callable[[], lmdb.Transaction[bytes]], database: Any, start: bytes, end: bytes | None
) -> Iterator[list[Pair]]:
    """Yield non-empty lists of pairs with start <= key < end, in order.

    `transaction()` is called again for each chunk, and no cursor stays open across a `yield`: the read transaction may
    be renewed in between.
    """
    after: bytes | None = None
    while True:
        chunk = _read_chunk(transaction(), database, start, after)
        if not chunk:
            return
        after = chunk[-1][0]
        if end is not None and after >= end:
            del chunk[bisect_left(chunk, end, key=_KEY) :]
            if chunk:
                yield chunk
            return
        yield chunk


def _read_chunk(transaction: lmdb.Transaction[bytes], database: Any, start: bytes, after: bytes | None) -> list[Pair]:
    with transaction.cursor(database) as cursor:
        if after is None:
            found = cursor.set_range(start) if start else cursor.first()
        else:
            found = cursor.set_range(after)
            if found and cursor.key() == after:
                found = cursor.next()
        chunk: list[Pair] = []
        size = 0
        for pair in islice(cursor.iternext(), CHUNK if found else 0):
            chunk.append(pair)
            size += len(pair[1])
            if size >= CHUNK_BYTES:
                break
        return chunk


def _read_many(transaction: lmdb.Transaction[bytes], database: Any, keys: Sequence[bytes]) -> list[bytes]:
    """Return the values of `keys`, all of which must be stored.

    Raises:
        InvariantBroken: If a key is missing.
    """
    with transaction.cursor(database) as cursor:
        found = cursor.getmulti(keys)
    invariant(len(found) == len(keys), "every key asked for is stored", asked=len(keys), found=len(found))
    return [value for _, value in found]


def _read_applied(transaction: lmdb.Transaction[bytes], meta: Any) -> tuple[int, int]:
    """Return the (index, term) up to which the environment contains all effects."""
    index = transaction.get(APPLIED_INDEX, db=meta)
    term = transaction.get(APPLIED_TERM, db=meta)
    if index is None or term is None:
        return 0, 0
    return int.from_bytes(index, "big"), int.from_bytes(term, "big")


class SnapshotReader:
    """Reads the durable state at one position. It may be used by one thread at a time.

    LMDB cannot reuse the pages that an open reader sees, so the file grows while it is open.

    Attributes:
        applied: The (index, term) of the position.
        format: The format of the state.
    """

    def __init__(
        self, transaction: lmdb.Transaction[bytes], databases: Mapping[Bucket, Any], closed: Callable[[], None]
    ) -> None:
        self._transaction = transaction
        self._databases = databases
        self._closed: Callable[[], None] | None = closed
        self.applied = _read_applied(transaction, databases[Bucket.META])
        self.format = _stored_format(transaction, databases)

    def get(self, bucket: Bucket, key: bytes) -> bytes | None:
        """Return the value of `key`, or None if there is none."""
        return self._transaction.get(key, db=self._databases[bucket])

    def get_many(self, bucket: Bucket, keys: Sequence[bytes]) -> list[bytes]:
        """Return the values of `keys` in their order.

        Raises:
            InvariantBroken: If a key is missing.
        """
        return _read_many(self._transaction, self._databases[bucket], keys)

    def scan(self, bucket: Bucket, start: bytes = b"", end: bytes | None = None) -> Iterator[Pair]:
        """Yield pairs with start <= key < end in key order."""
        for chunk in self.chunks(bucket, start, end):
            yield from chunk

    def chunks(self, bucket: Bucket, start: bytes = b"", end: bytes | None = None) -> Iterator[list[Pair]]:
        """Like `scan`, but yield lists of pairs."""
        return _read_chunks(lambda: self._transaction, self._databases[bucket], start, end)

    def close(self) -> None:
        """End the transaction, so that LMDB can reuse the pages."""
        if self._closed is not None:
            self._transaction.abort()
            self._closed()
            self._closed = None

    def __enter__(self) -> SnapshotReader:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()


# --- Overlay of unflushed changes

_LMDB_RECORD_OVERHEAD = 48
"""The approximate number of bytes that LMDB needs for a record besides its key and value."""

Pair = tuple[bytes, bytes]


class Layer:
    """Written values and deleted keys of one bucket. No key is in both."""

    __slots__ = ("_sorted_length", "deleted", "keys", "values")

    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}
        self.deleted: set[bytes] = set()
        self.keys: list[bytes] = []  # every key ever written, in order of arrival until a scan sorts them
        self._sorted_length = 0  # length of the sorted part at the beginning of `keys`

    @property
    def has_changes(self) -> bool:
        return bool(self.values or self.deleted)

    def merge(self, newer: Layer) -> None:
        """Add the changes of a newer layer. That layer is not modified, because a scan may still use it."""
        if self.deleted:
            self.deleted.difference_update(newer.values)
        self.values.update(newer.values)
        self.keys += newer.keys
        if newer.deleted:
            for key in newer.deleted:
                self.values.pop(key, None)
            self.deleted |= newer.deleted

    def keys_between(self, start: bytes, end: bytes | None) -> Iterator[bytes]:
        """Yield the written keys with start <= key < end in order. Some may occur repeatedly or be deleted by now."""
        order = self._sort()
        low = bisect_left(order, start) if start else 0
        high = len(order) if end is None else bisect_left(order, end)
        return map(order.__getitem__, range(low, high))

    def _sort(self) -> list[bytes]:
        order, done = self.keys, self._sorted_length
        if done < len(order):
            added = order[done:]
            # Records of the store arrive in ascending order, so the part that is sorted already usually stays as it is.
            if (done and added[0] < order[done - 1]) or added != sorted(added):
                order.sort()
            self._sorted_length = len(order)
        return order

    def check(self) -> None:
        """Check the invariants of the layer.

        Raises:
            InvariantBroken: If one does not hold.
        """
        invariant(self.deleted.isdisjoint(self.values), "a key is written or deleted, not both")
        invariant(self.values.keys() <= set(self.keys), "a scan finds every written key")


class BucketOverlay:
    """The unflushed changes of one bucket, in three layers. Reads use the newest layer that has the key.

    Attributes:
        fresh: Changes since the last seal, possibly only a part of a log entry.
        sealed: Changes of complete log entries.
        frozen: Changes in a running flush. They stay readable until the read transaction sees the commit.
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

    def delete(self, key: bytes) -> None:
        """Delete `key`, whether or not it exists."""
        self.fresh.values.pop(key, None)
        self.fresh.deleted.add(key)

    def find(self, key: bytes) -> tuple[bool, bytes | None]:
        """Return whether the overlay has a change of `key`, and the value (None if deleted)."""
        for layer in (self.fresh, self.sealed, self.frozen):
            value = layer.values.get(key)
            if value is not None:
                return True, value
            if layer.deleted and key in layer.deleted:
                return True, None
        return False, None

    def find_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values of `keys` in their order, with None for keys that the overlay does not contain.

        Raises:
            InvariantBroken: If a key is deleted.
        """
        found: list[bytes | None] = [None] * len(keys)
        for layer in (self.fresh, self.sealed, self.frozen):
            if layer.deleted:
                lost = [key for key, value in zip(keys, found, strict=True) if value is None and key in layer.deleted]
                invariant(not lost, "no key asked for is deleted", keys=lost)
            if layer.values:
                get = layer.values.get
                found = [get(key) if value is None else value for key, value in zip(keys, found, strict=True)]
        return found

    def seal(self) -> None:
        """Move the fresh changes to the sealed layer."""
        fresh = self.fresh
        if not (fresh.values or fresh.deleted):
            return
        if self.sealed.keys or self.sealed.deleted:
            self.sealed.merge(fresh)
        else:
            self.sealed = fresh
        self.fresh = Layer()

    def freeze(self) -> Layer:
        """Move the sealed changes to the frozen layer and return it. The flush must not modify it."""
        invariant(not self.frozen.has_changes, "one flush at a time")
        self.frozen, self.sealed = self.sealed, Layer()
        return self.frozen

    def drop_frozen(self) -> None:
        """Drop the frozen changes, which the read transaction now sees."""
        if self.frozen.has_changes:
            self.frozen = Layer()

    def merged_with(self, stored: Iterator[list[Pair]], start: bytes, end: bytes | None) -> Iterator[Pair]:
        """Merge chunks of stored pairs, in key order, with the changes of this overlay.

        The cost depends on the number of keys between `start` and `end`, not on the size of the overlay. The iterator
        keeps the layers it began with. If a flush finishes meanwhile, a key may come from both sides; it is yielded
        once.
        """
        layers = [layer for layer in (self.fresh, self.sealed, self.frozen) if layer.has_changes]
        deleted = [layer.deleted for layer in layers if layer.deleted]
        return _merge_pairs(stored, _written_pairs(layers, start, end), deleted)

    def check(self) -> None:
        """Check the invariants of all layers.

        Raises:
            InvariantBroken: If one does not hold.
        """
        for layer in (self.fresh, self.sealed, self.frozen):
            layer.check()


def _written_pairs(layers: list[Layer], start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes | None]]:
    """Yield each key written in `layers` (newest first) once, in order, with None if a newer layer deleted it."""
    parts = [layer.keys_between(start, end) for layer in layers if layer.keys]
    before = None
    for key in parts[0] if len(parts) == 1 else merge_sorted(*parts):
        if key == before:
            continue
        before = key
        for layer in layers:
            value = layer.values.get(key)
            if value is not None or key in layer.deleted:
                yield key, value
                break


def _merge_pairs(
    stored: Iterator[list[Pair]], written: Iterator[tuple[bytes, bytes | None]], deleted: list[set[bytes]]
) -> Iterator[Pair]:
    nothing: tuple[None, None] = (None, None)
    key, value = next(written, nothing)
    for chunk in stored:
        if not deleted and (key is None or key > chunk[-1][0]):
            yield from chunk  # no written key falls into this chunk
            continue
        for pair in chunk:
            while key is not None and key < pair[0]:
                if value is not None:
                    yield key, value
                key, value = next(written, nothing)
            if key == pair[0] or any(pair[0] in keys for keys in deleted):
                continue  # the overlay has a newer value, or the key is deleted
            yield pair
    while key is not None:
        if value is not None:
            yield key, value
        key, value = next(written, nothing)


# --- Backend without a disk

_MEMORY_RECORD_OVERHEAD = 32  # what a B+tree spends on a pair besides its bytes


class MemoryBackend:
    """Implements `Backend` in memory."""

    def __init__(self) -> None:
        self._maps: dict[Bucket, dict[bytes, bytes]] = {bucket: {} for bucket in Bucket}
        # Sorted keys of each bucket, or None if they have to be sorted again. A scan sorts
        # them, because scans are rarer than writes.
        self._sorted: dict[Bucket, list[bytes] | None] = dict.fromkeys(Bucket, None)
        self._applied = (0, 0)
        self._size = 0

    def get(self, bucket: Bucket, key: bytes) -> bytes | None:
        """Return the value of `key`, or None if there is none."""
        return self._maps[bucket].get(key)

    def get_many(self, bucket: Bucket, keys: Sequence[bytes]) -> list[bytes]:
        """Return the values of `keys` in their order.

        Raises:
            InvariantBroken: If a key is missing.
        """
        find = self._maps[bucket].get
        values = []
        for key in keys:
            value = find(key)
            if value is None:
                invariant(False, "a record of the index is missing", bucket=bucket.value, key=key.hex())
                continue
            values.append(value)
        return values

    def put(self, bucket: Bucket, key: bytes, value: bytes) -> None:
        """Set `key`."""
        records = self._maps[bucket]
        old = records.get(key)
        if old is None:
            self._size += len(key) + _MEMORY_RECORD_OVERHEAD
            ordered = self._sorted[bucket]
            if ordered is not None:
                # Records of the store arrive in ascending order, so the list usually stays sorted while a watcher
                # catches up.
                if not ordered or ordered[-1] < key:
                    ordered.append(key)
                else:
                    self._sorted[bucket] = None
        else:
            self._size -= len(old)
        self._size += len(value)
        records[key] = value

    def delete(self, bucket: Bucket, key: bytes) -> None:
        """Delete `key` if it exists."""
        old = self._maps[bucket].pop(key, None)
        if old is not None:
            self._size -= len(key) + len(old) + _MEMORY_RECORD_OVERHEAD
            self._sorted[bucket] = None

    def scan(self, bucket: Bucket, start: bytes = b"", end: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
        """Yield pairs with start <= key < end in key order."""
        records = self._maps[bucket]
        ordered = self._sorted[bucket]
        if ordered is None:
            ordered = self._sorted[bucket] = sorted(records)
        stop = len(ordered) if end is None else bisect_left(ordered, end)
        for at in range(bisect_left(ordered, start), stop):
            key = ordered[at]
            yield key, records[key]

    def seal(self, index: int, term: int) -> None:
        """Declare that all effects up to the log position (index, term) have been written."""
        invariant(index >= self._applied[0], "the sealed position went back", index=index, applied=self._applied)
        self._applied = (index, term)

    @property
    def applied(self) -> tuple[int, int]:
        """The last sealed (index, term)."""
        return self._applied

    @property
    def size(self) -> int:
        """The estimated size on disk in bytes."""
        return self._size

    @property
    def size_in_use(self) -> int:
        """The same as `size`, because nothing is preallocated."""
        return self._size

    def copy(self) -> MemoryBackend:
        """Return an independent copy: what a new process would find if this one were killed after a complete flush."""
        copy = MemoryBackend()
        copy._maps = {bucket: dict(records) for bucket, records in self._maps.items()}
        copy._applied = self._applied
        copy._size = self._size
        return copy
