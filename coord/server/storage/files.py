"""File access for the storage layer.

The write-ahead log and the data directory access files only through the `Files` protocol, so that tests can drop
unsynced data and inject failures into individual calls. `RealFiles` is a thin wrapper around the system calls. LMDB
does its own file access, for which `Files.database` is the equivalent hook.

`Files` is thread-safe. An `OpenFile` must be used by one thread at a time.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Sequence
from itertools import islice
from pathlib import Path
from typing import Protocol

from coord._system import files as system

DATABASE_FILE = "data.mdb"  # the name that LMDB uses
SECTOR = 512
"""The smallest unit that a disk writes atomically. After a crash, each sector holds either the old or the new data."""


class OpenFile(Protocol):
    """A file opened for appending."""

    @property
    def position(self) -> int:
        """The position of the next write."""
        ...

    def write(self, buffers: Sequence[bytes]) -> None: ...

    def sync(self) -> None:
        """Make all previous writes durable (fdatasync)."""
        ...

    def preallocate(self, size: int) -> None:
        """Reserve disk space for `size` bytes, which read as zeros until they are written.

        Raises:
            OSError: ENOSPC or EDQUOT if there is not enough space.
        """
        ...

    def close(self) -> None: ...


class FileLock(Protocol):
    """A file lock, held until it is released or the process exits."""

    def release(self) -> None: ...


class DatabaseFiles(Protocol):
    """The directory of an LMDB environment.

    Attributes:
        directory: The directory to pass to `lmdb.open`.
        sync: Whether LMDB must sync each commit.
    """

    directory: Path
    sync: bool

    def after_commit(self, copy: Callable[[str], None]) -> None:
        """Called after each synced commit. `copy(directory)` copies the environment as it is now."""
        ...

    def close(self) -> None: ...


class Files(Protocol):
    """The file operations used by the storage layer."""

    def create(self, path: Path) -> OpenFile:
        """Create a file, which must not already exist."""
        ...

    def open(self, path: Path, position: int) -> OpenFile:
        """Open an existing file for writing at `position`."""
        ...

    def read(self, path: Path) -> bytes: ...

    def names(self, directory: Path) -> list[str]:
        """Return the sorted names in `directory`, or an empty list if it does not exist."""
        ...

    def rename(self, old: Path, new: Path) -> None:
        """Rename a file within its directory, replacing `new`."""
        ...

    def unlink(self, path: Path) -> None: ...

    def mkdir(self, path: Path) -> None:
        """Create a directory that only its owner can access, unless it already exists."""
        ...

    def sync_directory(self, path: Path) -> None:
        """Make file creations, renames and deletions in the directory `path` durable."""
        ...

    def lock(self, path: Path) -> FileLock | None:
        """Lock `path` exclusively, creating it if necessary. Return None if another process holds the lock."""
        ...

    def database(self, directory: Path) -> DatabaseFiles: ...

    def replace_database(self, source: Path, target: Path) -> None:
        """Atomically and durably replace the database in `target` with the closed one in `source`."""
        ...

    def remove_database(self, directory: Path) -> None:
        """Remove the directory of a closed database, if it exists."""
        ...


class RealFile:
    """An `OpenFile` backed by a file descriptor."""

    def __init__(self, descriptor: int, position: int) -> None:
        self._descriptor = descriptor
        self.position = position

    def write(self, buffers: Sequence[bytes]) -> None:
        self.position = write_at(self._descriptor, buffers, self.position)

    def sync(self) -> None:
        system.sync(self._descriptor)

    def preallocate(self, size: int) -> None:
        system.preallocate(self._descriptor, size)

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class RealLock:
    """A `FileLock` backed by a file descriptor."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def release(self) -> None:
        if self._descriptor >= 0:
            system.unlock(self._descriptor)
            self._descriptor = -1


class RealDatabaseFiles:
    """An LMDB directory on the real file system, synced by LMDB itself."""

    sync = True

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def after_commit(self, copy: Callable[[str], None]) -> None:
        del copy  # LMDB has already synced

    def close(self) -> None:
        """Do nothing: there are no resources to release."""


class RealFiles:
    """Implements `Files` with system calls."""

    def create(self, path: Path) -> OpenFile:
        return RealFile(system.open_private(path, os.O_CREAT | os.O_EXCL), 0)

    def open(self, path: Path, position: int) -> OpenFile:
        return RealFile(system.open_private(path), position)

    def read(self, path: Path) -> bytes:
        return path.read_bytes()

    def names(self, directory: Path) -> list[str]:
        return sorted(os.listdir(directory)) if directory.is_dir() else []

    def rename(self, old: Path, new: Path) -> None:
        os.replace(old, new)

    def unlink(self, path: Path) -> None:
        os.unlink(path)

    def mkdir(self, path: Path) -> None:
        system.make_private_directory(path)

    def sync_directory(self, path: Path) -> None:
        system.sync_directory(path)

    def lock(self, path: Path) -> FileLock | None:
        descriptor = system.try_lock(path)
        if descriptor is None:
            return None

        # The process ID is for the error message of a second server.
        os.ftruncate(descriptor, 0)
        system.write_at(descriptor, [b"%d\n" % os.getpid()], 0)
        return RealLock(descriptor)

    def database(self, directory: Path) -> DatabaseFiles:
        return RealDatabaseFiles(directory)

    def replace_database(self, source: Path, target: Path) -> None:
        os.replace(source / DATABASE_FILE, target / DATABASE_FILE)
        self.sync_directory(target)
        self.sync_directory(source)

    def remove_database(self, directory: Path) -> None:
        shutil.rmtree(directory, ignore_errors=True)


def write_at(descriptor: int, buffers: Sequence[bytes], position: int) -> int:
    """Write all `buffers` at `position` with as few system calls as possible. Return the end position."""
    rest = iter(buffers)
    while group := list(islice(rest, system.IOV_MAX)):
        position += _write_group(descriptor, group, position)
    return position


def _write_group(descriptor: int, group: list[bytes], position: int) -> int:
    """Write a group of buffers that is small enough for one system call. Return their total size."""
    total = sum(map(len, group))
    done = system.write_at(descriptor, group, position)
    if done < total:
        # A signal or a nearly full disk can cause a short write. The remainder is written from a single buffer.
        rest = memoryview(b"".join(group))
        while done < total:
            done += system.write_at(descriptor, [rest[done:]], position + done)
    return total
