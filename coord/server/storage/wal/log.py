"""The write-ahead log.

The log is divided into segments, segments into frames, and frames into records. Each write creates and syncs one frame,
so after a crash a write is either complete or absent.

`Wal.encode` and the properties are used on the server's event loop. All other methods run on a single worker thread,
one call at a time. When `write` returns, the data is on disk. Once a write has failed, every later call but `close`
raises the same error, because the state of the disk is unknown.

Besides entries, the log contains snapshot marks (`SnapshotMetadata`). A mark records that the backend has persisted all
effects up to an index, so recovery starts after the latest mark and older segments can be removed.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from coord.server.raft.consensus import Entry, HardState, SnapshotMetadata
from coord.server.runtime.invariant import InvariantBroken, invariant
from coord.server.storage.errors import WalFailed
from coord.server.storage.files import Files, OpenFile
from coord.server.storage.wal.format import (
    Metadata,
    build_frame,
    encode_entries,
    encode_hard_state,
    encode_mark,
    encode_metadata,
    frame_size,
)
from coord.server.storage.wal.recovery import LogReader, Recovered, Tail
from coord.server.storage.wal.segments import Segment, SegmentAllocator, list_segments, segment_path

SEGMENT_SIZE = 64 << 20
"""Bytes preallocated for a segment."""
RESERVE_SIZE = 1 << 20
"""Bytes preallocated for the reserve; see `SegmentAllocator`."""


@dataclass(slots=True)
class WriteBatch:
    """Encoded records that are persisted atomically."""

    records: list[bytes]
    hard_state: HardState | None
    mark: SnapshotMetadata | None
    first_index: int  # 0 without entries
    last_index: int


class Wal:
    """A segmented, append-only log.

    Attributes:
        metadata: The cluster and member that the log belongs to.
    """

    def __init__(self, files: Files, directory: Path, metadata: Metadata, allocator: SegmentAllocator) -> None:
        """Internal. Use `create` or `open`."""
        self.metadata = metadata
        self._files = files
        self._directory = directory
        self._allocator = allocator
        self._segments: list[Segment] = []
        self._file: OpenFile | None = None
        self._capacity = 0  # bytes allocated for the current segment
        self._last_crc = 0  # CRC of the last frame
        self._hard_state = HardState()
        self._mark = SnapshotMetadata(0, 0)
        self._last_index = 0
        self._failure: str | None = None

    @classmethod
    def exists(cls, files: Files, directory: Path) -> bool:
        """Return True if `directory` contains a log."""
        return bool(list_segments(files, directory))

    @classmethod
    def create(
        cls,
        files: Files,
        directory: Path,
        metadata: Metadata,
        *,
        mark: SnapshotMetadata | None = None,
        segment_size: int = SEGMENT_SIZE,
        reserve_size: int = RESERVE_SIZE,
    ) -> Wal:
        """Create a log in `directory` that starts after `mark`.

        The caller must sync the parent of `directory`.

        Raises:
            WalFailed: If the disk failed.
        """
        invariant(not cls.exists(files, directory), "the log already exists", directory=str(directory))

        salted = dataclasses.replace(metadata, salt=int.from_bytes(os.urandom(4), "little"))
        allocator = SegmentAllocator(files, directory, segment_size, reserve_size)
        wal = cls(files, directory, salted, allocator)
        if mark is not None:
            wal._mark = mark
            wal._last_index = mark.index

        try:
            wal._allocator.remove_leftovers()
            wal._start_segment(need=0, first_index=wal._last_index + 1)
            wal._allocator.refill()
        except OSError as error:
            raise wal._fail("creating the log", error) from error
        return wal

    @classmethod
    def open(
        cls,
        files: Files,
        directory: Path,
        *,
        segment_size: int = SEGMENT_SIZE,
        reserve_size: int = RESERVE_SIZE,
        check: Callable[[Recovered], None] = lambda recovered: None,
    ) -> tuple[Wal, Recovered]:
        """Open the log in `directory` and return it with its contents. A torn final write is discarded.

        `check` is called before any file is changed. If it raises, the log stays as it was, for inspection or repair.

        Raises:
            WalCorrupted: If the log is corrupt in a way that a crash cannot explain.
            UnsupportedFormat: If it was written by an incompatible version.
            WalFailed: If the disk failed.
        """
        segments = list_segments(files, directory)
        recovered, tail = LogReader(files).read(segments)
        check(recovered)

        allocator = SegmentAllocator(files, directory, segment_size, reserve_size)
        wal = cls(files, directory, recovered.metadata, allocator)
        wal._segments = segments
        wal._hard_state = recovered.hard_state
        wal._mark = recovered.mark
        wal._last_index = recovered.last_index

        try:
            wal._resume(tail)
            wal._allocator.remove_leftovers()
            wal._allocator.refill()
        except OSError as error:
            raise wal._fail("opening the log", error) from error
        return wal, recovered

    @property
    def low_space(self) -> bool:
        """True if the next segment could not be preallocated. New writes must be rejected, but an alarm still fits.

        `preallocate` resets the flag once space is available again.
        """
        return self._allocator.low_space

    @property
    def remaining_bytes(self) -> int:
        """Bytes remaining in the current segment."""
        if self._file is None:
            return 0
        return self._capacity - self._file.position

    @property
    def max_batch_bytes(self) -> int:
        """The recommended maximum batch size, chosen so that several batches fit in the preallocated space.

        A batch larger than a segment needs extra space immediately, which can crash a server whose disk is nearly full.
        """
        return self._allocator.segment_size // 4

    @property
    def needs_preallocation(self) -> bool:
        return not self._allocator.is_ready

    @staticmethod
    def encode(
        hard_state: HardState | None, entries: Sequence[Entry], mark: SnapshotMetadata | None = None
    ) -> WriteBatch:
        """Encode the records for one write. If `mark` is given, it precedes the entries."""
        records: list[bytes] = []
        if mark is not None:
            records.append(encode_mark(mark))

        first_index = 0
        last_index = 0
        if entries:
            first_index = entries[0].index
            last_index = entries[-1].index
            is_contiguous = last_index - first_index == len(entries) - 1
            invariant(is_contiguous, "entries must be contiguous", first=first_index, last=last_index)
            encode_entries(entries, records)

        if hard_state is not None:
            records.append(encode_hard_state(hard_state))
        return WriteBatch(records, hard_state, mark, first_index, last_index)  # keywords would slow down every write

    def write(self, batch: WriteBatch) -> None:
        """Persist `batch`. Its entries replace all existing entries from its first index onwards.

        Raises:
            WalFailed: If the disk failed. The batch may or may not be durable, and the process must exit.
        """
        self._check_usable()
        mark, last_index = self._check_order(batch)
        self._append(batch.records, batch.first_index)

        # Only now, because a segment started by `_append` must open with the state from before this batch.
        self._mark = mark
        self._last_index = last_index
        if batch.hard_state is not None:
            self._hard_state = batch.hard_state

    def save_mark(self, mark: SnapshotMetadata) -> None:
        """Record that the backend has synced all effects up to `mark`. Recovery starts after the latest mark.

        Raises:
            WalFailed: As in `write`.
        """
        self.write(self.encode(hard_state=None, entries=(), mark=mark))

    def purge(self, up_to_index: int) -> int:
        """Remove the segments that end at or before both `up_to_index` and the latest mark. Return the count.

        The current segment is always kept.

        Raises:
            WalFailed: If the disk failed.
        """
        self._check_usable()

        bound = min(up_to_index, self._mark.index)
        removed = 0
        try:
            # The oldest segment ends where the next one begins.
            while len(self._segments) > 1 and self._segments[1].first_index <= bound + 1:
                self._files.unlink(self._segments[0].path)
                # Remove them one at a time, oldest first, so that a crash cannot leave a gap between segments.
                self._files.sync_directory(self._directory)
                del self._segments[0]
                removed += 1
        except OSError as error:
            raise self._fail("removing an old segment", error) from error
        return removed

    def preallocate(self) -> None:
        """Allocate the next segment and the reserve. Call this between writes while `needs_preallocation` is true.

        Raises:
            WalFailed: If this fails for any reason other than a full disk.
        """
        self._check_usable()
        try:
            self._allocator.refill()
        except OSError as error:
            raise self._fail("preallocating space", error) from error

    def close(self) -> None:
        """Close the files."""
        if self._file is not None:
            self._file.close()
            self._file = None
        self._allocator.close()

    def _check_order(self, batch: WriteBatch) -> tuple[SnapshotMetadata, int]:
        """Return the mark and last index after `batch`, which must be contiguous with the log."""
        mark = batch.mark or self._mark
        invariant(mark.index >= self._mark.index, "the mark regressed", mark=mark.index, before=self._mark.index)

        last = max(self._last_index, mark.index)
        if batch.first_index:
            invariant(batch.first_index <= last + 1, "entries leave a gap", first=batch.first_index, last=last)
            invariant(batch.first_index > mark.index, "entries below the mark", first=batch.first_index)
            last = batch.last_index
        return mark, last

    def _append(self, records: list[bytes], first_index: int) -> None:
        """Write the records as one frame, in a new segment if necessary, and sync it.

        `first_index` is the index of their first entry, or 0 if there is none. It names a new segment.
        """
        need = frame_size(sum(map(len, records)))
        try:
            file = self._current_file()
            if file.position + need > self._capacity:
                file = self._start_segment(need, first_index or self._last_index + 1)

            sequence = self._segments[-1].sequence
            buffers, last_crc = build_frame(
                records, offset=file.position, segment=sequence, previous=self._last_crc, salt=self.metadata.salt
            )
            file.write(buffers)
            file.sync()  # this is where a write becomes durable
        except OSError as error:
            raise self._fail("writing the log", error) from error
        self._last_crc = last_crc

    def _start_segment(self, need: int, first_index: int) -> OpenFile:
        """Start a new segment with room for a frame of `need` bytes.

        The first frame repeats everything that recovery needs once older segments are purged. The file is renamed into
        place only after this frame is synced, so every segment starts with a valid frame.
        """
        sequence = self._segments[-1].sequence + 1 if self._segments else 0
        opening = [encode_metadata(self.metadata), encode_hard_state(self._hard_state), encode_mark(self._mark)]
        prepared = self._allocator.allocate(need + frame_size(sum(map(len, opening))))

        # This frame tells the reader the salt, so it cannot be salted itself.
        buffers, last_crc = build_frame(opening, offset=0, segment=sequence, previous=self._last_crc, salt=0)
        prepared.file.write(buffers)
        prepared.file.sync()

        path = segment_path(self._directory, sequence, first_index)
        self._files.rename(prepared.path, path)
        self._files.sync_directory(self._directory)

        if self._file is not None:
            self._file.close()
        # No call between the next two lines: `remaining_bytes` reads both attributes on the event loop.
        self._file = prepared.file
        self._capacity = prepared.size
        self._last_crc = last_crc
        self._segments.append(Segment(sequence=sequence, first_index=first_index, path=path))
        return prepared.file

    def _resume(self, tail: Tail) -> None:
        """Erase a torn write, and open the last segment for writing after its last intact frame."""
        path = self._segments[-1].path
        if tail.torn:
            # Overwrite with zeros instead of truncating, because a full disk could not reallocate the blocks.
            torn = self._files.open(path, tail.position)
            torn.write([bytes(tail.torn)])
            torn.sync()
            torn.close()

        self._file = self._files.open(path, tail.position)
        self._capacity = tail.size
        self._last_crc = tail.last_crc

    def _current_file(self) -> OpenFile:
        if self._file is None:
            raise InvariantBroken(f"the log in {self._directory} was used after it was closed")
        return self._file

    def _check_usable(self) -> None:
        if self._failure is not None:
            raise WalFailed(self._failure)

    def _fail(self, doing: str, error: OSError) -> WalFailed:
        """Make every later call fail, and return the error to raise."""
        self._failure = f"{doing} in {self._directory} failed: {error}. Pending writes are not acknowledged."
        return WalFailed(self._failure)
