"""File access for ``--unsafe-no-fsync``, meant for tests on slow disks. A machine crash loses data."""

import os
from pathlib import Path

from coord._system.files import open_private
from coord.server.storage.files import DatabaseFiles, OpenFile, RealDatabaseFiles, RealFile, RealFiles


class UnsyncedFiles(RealFiles):
    """Files that are never synced."""

    def create(self, path: Path) -> OpenFile:
        return UnsyncedFile(open_private(path, os.O_CREAT | os.O_EXCL), 0)

    def open(self, path: Path, position: int) -> OpenFile:
        return UnsyncedFile(open_private(path), position)

    def sync_directory(self, path: Path) -> None:
        """Do nothing."""

    def database(self, directory: Path) -> DatabaseFiles:
        return UnsyncedDatabaseFiles(directory)


class UnsyncedFile(RealFile):
    """A file that is never synced."""

    def sync(self) -> None:
        """Do nothing."""


class UnsyncedDatabaseFiles(RealDatabaseFiles):
    """An LMDB database that is never synced."""

    sync = False
