"""Data directory layout and locking."""

from pathlib import Path

from coord._system import files as system
from coord.server.storage.errors import DataDirLocked
from coord.server.storage.files import FileLock, Files

LOCK_NAME = "data.lock"
LOG_LOCK_NAME = "wal.lock"
FORCED_NAME = "force-new-cluster"
"""This file exists in the data directory if the last start had ``--force-new-cluster``."""

INCOMING_NAME = "db.incoming"


class DataDir:
    """An open, locked data directory.

    Attributes:
        root: The data directory.
        member: Its `member` subdirectory, as in etcd.
        wal: The WAL directory.
        db: The backend directory.
        incoming: The directory for a backend being received from another member, or restored from a file.
    """

    def __init__(self, files: Files, root: Path) -> None:
        """Durably create any missing directories and lock the data directory.

        Raises:
            DataDirLocked: If another process is using it.
            OSError: If it cannot be created or accessed.
        """
        self.root = root
        self.member = root / "member"
        self.wal = self.member / "wal"
        self.db = self.member / "db"
        self.incoming = self.member / INCOMING_NAME
        self._files = files

        make_directories(files, root)
        self._locks = [self._lock(root / LOCK_NAME)]
        for directory in (self.member, self.wal, self.db):
            files.mkdir(directory)
            files.sync_directory(directory.parent)

    def lock_log(self, path: Path) -> None:
        """Also lock a WAL directory outside the data directory, since two writers would corrupt the log.

        Raises:
            DataDirLocked: If another process is using it.
        """
        self._locks.append(self._lock(path / LOG_LOCK_NAME))

    def _lock(self, path: Path) -> FileLock:
        lock = self._files.lock(path)
        if lock is None:
            owner = _describe_owner(path)
            raise DataDirLocked(f"{path.parent} is in use by another server{owner}; each needs its own directory")
        return lock

    def close(self) -> None:
        """Release the locks."""
        while self._locks:
            self._locks.pop().release()


def make_directories(files: Files, directory: Path) -> None:
    """Create `directory` and any missing parents so that they survive a power failure.

    Raises:
        OSError: If a directory cannot be created.
    """
    missing = [path for path in (directory, *directory.parents) if not path.exists()]
    for path in reversed(missing):
        system.make_private_directory(path)
        files.sync_directory(path.parent)


def _describe_owner(path: Path) -> str:
    """Return the process ID in a lock file, phrased for an error message, or "" if it has none."""
    try:
        number = path.read_text("utf-8").strip()
    except OSError:
        return ""
    return f" (process {number})" if number.isdigit() else ""
