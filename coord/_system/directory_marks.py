"""Marks that say "a process still relies on this directory", and that outlive the directory's deletion.

A mark is a shared lock on one byte of the parent directory, so it also ends with its process. It needs Linux's open
file description locks. On other systems, and where the file system refuses those, nothing is ever marked.
"""

from __future__ import annotations

import os
import struct
import sys
import zlib
from contextlib import suppress
from pathlib import Path

_FLOCK = struct.Struct("hhqqi4x")  # type, whence, start, length, pid


class Mark:
    """One holder's mark on a directory. Only one thread may use it."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._wanted = False
        self._parent: int | None = None

    def set(self, wanted: bool) -> None:
        """Place or remove the mark, unless that has been done."""
        if sys.platform == "linux" and wanted != self._wanted:
            import fcntl

            self._wanted = wanted
            parent, self._parent = self._parent, None
            with suppress(OSError):
                if wanted:
                    self._parent = os.open(self._directory.parent, os.O_RDONLY)
                    fcntl.fcntl(self._parent, fcntl.F_OFD_SETLK, _byte_for(self._directory, fcntl.F_RDLCK))
                elif parent is not None:
                    os.close(parent)


def is_marked(directory: Path) -> bool:
    """Return whether any process, including this one, has a mark on the directory."""
    if sys.platform == "linux":
        import fcntl

        with suppress(OSError):
            parent = os.open(directory.parent, os.O_RDONLY)
            try:
                conflict = fcntl.fcntl(parent, fcntl.F_OFD_GETLK, _byte_for(directory, fcntl.F_WRLCK))
            finally:
                os.close(parent)
            return bool(_FLOCK.unpack(conflict)[0] != fcntl.F_UNLCK)
    return False


def _byte_for(directory: Path, kind: int) -> bytes:
    return _FLOCK.pack(kind, os.SEEK_SET, zlib.crc32(os.fsencode(directory.name)), 1, 0)
