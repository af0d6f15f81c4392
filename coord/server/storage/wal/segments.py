"""Naming and preallocation of segment files."""

import errno
import re
from dataclasses import dataclass
from pathlib import Path

from coord.server.storage.files import Files, OpenFile

SUFFIX = ".wal"
_NAME = re.compile(r"([0-9a-f]{16})-([0-9a-f]{16})\.wal")
_TEMPORARY = ".tmp"
NO_SPACE = frozenset({errno.ENOSPC, errno.EDQUOT})


@dataclass(frozen=True, slots=True)
class Segment:
    """A log segment file.

    The name is `<sequence>-<first index>.wal`, both as 16 hex digits, as in etcd.

    Attributes:
        sequence: The segment's sequence number.
        first_index: The next entry index at the time the segment was created. Earlier entries are in older segments.
        path: The path of the file.
    """

    sequence: int
    first_index: int
    path: Path


@dataclass(slots=True)
class PreparedFile:
    """A preallocated file that becomes a segment when it is renamed."""

    path: Path
    file: OpenFile
    size: int


def segment_path(directory: Path, sequence: int, first_index: int) -> Path:
    """Return the path of a segment."""
    return directory / f"{sequence:016x}-{first_index:016x}{SUFFIX}"


def list_segments(files: Files, directory: Path) -> list[Segment]:
    """Return all segments, oldest first."""
    segments = []
    for name in files.names(directory):
        match = _NAME.fullmatch(name)
        if match:
            sequence, first_index = match.groups()
            segments.append(
                Segment(sequence=int(sequence, 16), first_index=int(first_index, 16), path=directory / name)
            )
    return sorted(segments, key=lambda segment: segment.sequence)


class SegmentAllocator:
    """Preallocates disk space for the log.

    Two files are prepared: the next segment (`next.tmp`) and a small reserve (`reserve.tmp`). If the next segment
    cannot be allocated, `low_space` becomes true and the server rejects new writes. Essential writes, such as the
    alarm, fit in the rest of the current segment and the reserve.
    """

    def __init__(self, files: Files, directory: Path, segment_size: int, reserve_size: int) -> None:
        self._files = files
        self._directory = directory
        self.segment_size = segment_size
        self._reserve_size = reserve_size
        self._next: PreparedFile | None = None
        self._reserve: PreparedFile | None = None
        self.low_space = False

    @property
    def is_ready(self) -> bool:
        return self._next is not None and self._reserve is not None

    def remove_leftovers(self) -> None:
        """Remove files preallocated by a previous process, which may contain an incomplete first frame."""
        leftovers = [name for name in self._files.names(self._directory) if name.endswith(_TEMPORARY)]
        for name in leftovers:
            self._files.unlink(self._directory / name)
        if leftovers:
            self._files.sync_directory(self._directory)

    def refill(self) -> None:
        """Allocate the missing files and update `low_space`.

        Raises:
            OSError: If this fails for any reason other than a full disk.
        """
        if self._reserve is None:
            self._reserve = self._try_prepare("reserve", self._reserve_size)
        if self._next is None:
            self._next = self._try_prepare("next", self.segment_size)
        self.low_space = not self.is_ready

    def allocate(self, need: int) -> PreparedFile:
        """Return a preallocated file with room for `need` bytes.

        Raises:
            OSError: If no such file exists or can be created.
        """
        # Use the next segment, or else a new file, or else the reserve.
        prepared = self._next
        self._next = None
        if prepared is None:
            prepared = self._try_prepare("next", max(need, self.segment_size))
        if prepared is None:
            self.low_space = True
            prepared = self._reserve
            self._reserve = None
        if prepared is None:
            raise OSError(errno.ENOSPC, "no space for the next log segment, and the reserve is used up")

        if prepared.size < need:
            prepared.file.preallocate(need)
            prepared.size = need
        return prepared

    def close(self) -> None:
        for prepared in (self._next, self._reserve):
            if prepared is not None:
                prepared.file.close()
        self._next = self._reserve = None

    def _try_prepare(self, name: str, size: int) -> PreparedFile | None:
        """Create a preallocated file. Return None if the disk is full."""
        path = self._directory / (name + _TEMPORARY)
        file = self._files.create(path)
        try:
            file.preallocate(size)
        except OSError as error:
            file.close()
            self._files.unlink(path)
            if error.errno in NO_SPACE:
                return None
            raise
        return PreparedFile(path=path, file=file, size=size)
