"""The write-ahead log of a member.

The log consists of segments, the segments of frames, and the frames of records. One write creates one frame and syncs
it, so after a crash a write is either complete or absent.

`Wal.encode` runs on the event loop of the server. All other methods run on one worker thread, one call at a time. When
`write` returns, the data is on the disk. After the first failed write every later call raises the same error, because
the state of the disk is unknown.

Next to the entries, the log contains snapshot marks (`SnapshotMetadata`). A mark says that the backend has durably
stored all effects up to an index, so recovery starts after the newest mark and older segments can be removed.
"""

from __future__ import annotations

import dataclasses
import errno
import os
import re
import struct
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from coord.server.consensus import ConfState, Entry, HardState, SnapshotMetadata
from coord.server.invariant import InvariantBroken, invariant
from coord.server.storage.files import SECTOR, Files, OpenFile, UnsupportedFormat, WalCorrupted, WalFailed

SEGMENT_SIZE = 64 << 20
"""Bytes preallocated for a segment."""
RESERVE_SIZE = 1 << 20
"""Bytes preallocated for the reserve, see `SegmentAllocator`."""


@dataclass(slots=True)
class WriteBatch:
    """Encoded records that become durable together."""

    records: list[bytes]
    hard_state: HardState | None
    mark: SnapshotMetadata | None
    first_index: int  # 0 without entries
    last_index: int
    must_sync: bool


class Wal:
    """An append-only log in segments.

    Attributes:
        metadata: The cluster and the member that the log belongs to.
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
        self._last_crc = 0  # of the last frame
        self._hard_state = HardState()
        self._mark = SnapshotMetadata(0, 0)
        self._last_index = 0
        self._deferred: list[bytes] = []  # records that need no sync; written with the next batch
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
        wal = cls(files, directory, salted, SegmentAllocator(files, directory, segment_size, reserve_size))
        if mark is not None:
            wal._mark, wal._last_index = mark, mark.index
        try:
            wal._allocator.remove_leftovers()
            wal._start_segment(0, wal._last_index + 1)
            wal._allocator.refill()
        except OSError as error:
            raise wal._fail("creating the log", error) from error
        return wal

    @classmethod
    def open(
        cls, files: Files, directory: Path, *, segment_size: int = SEGMENT_SIZE, reserve_size: int = RESERVE_SIZE
    ) -> tuple[Wal, Recovered]:
        """Open the log in `directory` and return it with its contents. An incomplete last write is removed.

        Raises:
            WalCorrupted: If the log is damaged in a way that a crash cannot explain.
            UnsupportedFormat: If another version wrote it.
            WalFailed: If the disk failed.
        """
        segments = list_segments(files, directory)
        recovered, tail = LogReader(files).read(segments)
        wal = cls(files, directory, recovered.metadata, SegmentAllocator(files, directory, segment_size, reserve_size))
        wal._segments = segments
        wal._hard_state, wal._mark, wal._last_index = recovered.hard_state, recovered.mark, recovered.last_index
        try:
            wal._resume(tail)
            wal._allocator.remove_leftovers()
            wal._allocator.refill()
        except OSError as error:
            raise wal._fail("opening the log", error) from error
        return wal, recovered

    @property
    def low_space(self) -> bool:
        """True if the next segment could not be preallocated. New writes must be refused; an alarm still fits.

        `preallocate` resets it when there is space again.
        """
        return self._allocator.low_space

    @property
    def remaining_bytes(self) -> int:
        """Bytes that still fit into the current segment."""
        return 0 if self._file is None else self._capacity - self._file.position

    @property
    def max_batch_bytes(self) -> int:
        """The recommended maximum size of one batch, so that a few batches fit into the preallocated space.

        A batch larger than a segment once needed more space at once and ended a server whose disk was nearly full.
        """
        return self._allocator.segment_size // 4

    @property
    def needs_preallocation(self) -> bool:
        return not self._allocator.is_ready

    @property
    def last_index(self) -> int:
        """The index of the newest durable entry."""
        return self._last_index

    @property
    def segments(self) -> int:
        return len(self._segments)

    @staticmethod
    def encode(
        hard_state: HardState | None,
        entries: Sequence[Entry],
        must_sync: bool | None = None,
        mark: SnapshotMetadata | None = None,
    ) -> WriteBatch:
        """Encode the records of one write. If `mark` is given, it precedes the entries.

        A batch without entries and mark, such as a new commit index, is written together with the next batch unless
        `must_sync` is true.
        """
        records: list[bytes] = []
        first = last = 0
        if mark is not None:
            records.append(encode_mark(mark))
        if entries:
            first, last = entries[0].index, entries[-1].index
            invariant(last - first == len(entries) - 1, "entries have no gaps", first=first, last=last)
            encode_entries(entries, records)
        if hard_state is not None:
            records.append(encode_hard_state(hard_state))
        if not must_sync:
            must_sync = bool(entries) or mark is not None
        return WriteBatch(records, hard_state, mark, first, last, must_sync)

    def write(self, batch: WriteBatch) -> None:
        """Make `batch` durable. Its entries replace all existing entries from its first index on.

        Raises:
            WalFailed: If the disk failed. The batch may or may not be durable, and the process must end.
        """
        self._check_usable()
        if not batch.must_sync and not self._changes_term_or_vote(batch.hard_state):
            if batch.hard_state is not None:
                self._deferred, self._hard_state = batch.records, batch.hard_state
            return
        mark, last = self._check_order(batch)
        self._append(self._deferred + batch.records if self._deferred else batch.records, batch.first_index)
        self._deferred = []
        self._mark, self._last_index = mark, last
        if batch.hard_state is not None:
            self._hard_state = batch.hard_state

    def save_mark(self, mark: SnapshotMetadata) -> None:
        """Record that the backend has synced all effects up to `mark`. Recovery starts after the newest mark.

        Raises:
            WalFailed: As in `write`.
        """
        self.write(self.encode(None, (), mark=mark))

    def purge(self, up_to_index: int) -> int:
        """Remove the segments that contain nothing after `up_to_index` or after the newest mark. Return their number.

        Raises:
            WalFailed: If the disk failed.
        """
        self._check_usable()
        bound = min(up_to_index, self._mark.index)
        removed = 0
        try:
            while len(self._segments) > 1 and self._segments[1].first_index <= bound + 1:
                self._files.unlink(self._segments[0].path)
                # Remove one at a time, oldest first: a crash must not leave a gap between the segments.
                self._files.sync_directory(self._directory)
                del self._segments[0]
                removed += 1
        except OSError as error:
            raise self._fail("removing an old segment", error) from error
        return removed

    def preallocate(self) -> None:
        """Allocate the next segment and the reserve. Call this between writes while `needs_preallocation` is true.

        Raises:
            WalFailed: If this fails for another reason than a full disk.
        """
        self._check_usable()
        try:
            self._allocator.refill()
        except OSError as error:
            raise self._fail("preallocating space", error) from error

    def close(self) -> None:
        """Write the deferred records and close the files.

        Raises:
            WalFailed: If the records could not be written.
        """
        try:
            if self._deferred and self._failure is None and self._file is not None:
                self._append(self._deferred, 0)
                self._deferred = []
        finally:
            if self._file is not None:
                self._file.close()
                self._file = None
            self._allocator.close()

    def _changes_term_or_vote(self, state: HardState | None) -> bool:
        """Return True if `state` has a new term or vote. A member that forgets those may vote twice."""
        before = self._hard_state
        return state is not None and (state.term, state.vote) != (before.term, before.vote)

    def _check_order(self, batch: WriteBatch) -> tuple[SnapshotMetadata, int]:
        """Return the mark and the last index after `batch`. The batch must continue the log."""
        mark, last = batch.mark or self._mark, self._last_index
        invariant(mark.index >= self._mark.index, "the mark went back", mark=mark.index, before=self._mark.index)
        last = max(last, mark.index)
        if batch.first_index:
            invariant(batch.first_index <= last + 1, "entries leave a gap", first=batch.first_index, last=last)
            invariant(batch.first_index > mark.index, "entries below the mark", first=batch.first_index)
            last = batch.last_index
        return mark, last

    def _append(self, records: list[bytes], first_index: int) -> None:
        need = frame_size(sum(map(len, records)))
        try:
            file = self._current_file()
            if file.position + need > self._capacity:
                file = self._start_segment(need, first_index or self._last_index + 1)
            sequence = self._segments[-1].sequence
            buffers, last_crc = build_frame(records, file.position, sequence, self._last_crc, self.metadata.salt)
            file.write(buffers)
            file.sync()
        except OSError as error:
            raise self._fail("writing the log", error) from error
        self._last_crc = last_crc

    def _start_segment(self, need: int, first_index: int) -> OpenFile:
        """Start a new segment with room for a frame of `need` bytes.

        Its first frame repeats everything that recovery needs after the older segments are purged. The file gets its
        final name only after this frame is synced, so every segment has a valid beginning.
        """
        sequence = self._segments[-1].sequence + 1 if self._segments else 0
        opening = [encode_metadata(self.metadata), encode_hard_state(self._hard_state), encode_mark(self._mark)]
        prepared = self._allocator.allocate(need + frame_size(sum(map(len, opening))))
        buffers, last_crc = build_frame(opening, 0, sequence, self._last_crc, 0)
        prepared.file.write(buffers)
        prepared.file.sync()
        path = segment_path(self._directory, sequence, first_index)
        self._files.rename(prepared.path, path)
        self._files.sync_directory(self._directory)
        if self._file is not None:
            self._file.close()
        self._file, self._capacity, self._last_crc = prepared.file, prepared.size, last_crc
        self._segments.append(Segment(sequence, first_index, path))
        return prepared.file

    def _resume(self, tail: Tail) -> None:
        path = self._segments[-1].path
        if tail.torn:
            # Overwrite with zeros instead of truncating: on a full disk, the blocks could not be allocated again.
            torn = self._files.open(path, tail.position)
            torn.write([bytes(tail.torn)])
            torn.sync()
            torn.close()
        self._file = self._files.open(path, tail.position)
        self._capacity, self._last_crc = tail.size, tail.last_crc

    def _current_file(self) -> OpenFile:
        if self._file is None:
            raise InvariantBroken(f"the log in {self._directory} was used after it was closed")
        return self._file

    def _check_usable(self) -> None:
        if self._failure is not None:
            raise WalFailed(self._failure)

    def _fail(self, doing: str, error: OSError) -> WalFailed:
        self._failure = f"{doing} in {self._directory} failed: {error}. Pending writes are not acknowledged."
        return WalFailed(self._failure)


# --- Format of frames and records

# All numbers are little-endian. The numbers after the fields are sizes in bytes.
#
#   frame       magic 3, version 1, body length 4, offset 8, segment 4, crc of the previous frame 4, crc 4,
#               header check 4; then the body: records and padding
#   record      kind 1, detail 1, reserved 2, payload length 4, payload
#
#   metadata    format 2, reserved 2, salt 4, cluster id 8, member id 8; the first record of a segment
#   entry       term 8, index 8, data; the detail is the kind of the entry
#   hard state  term 8, vote 8, commit 8
#   mark        index 8, term 8, voters 4, learners 4, ids 8 each
#
# A frame is recovered completely or not at all. Its body ends in padding that is never zero, so a frame that was cut
# off cannot look complete. Its CRC continues the CRC of the previous frame, also across segments, so a missing frame is
# detected. The header contains its own offset and segment, and its check uses a random salt of the log. So the reader
# can find frames after a damaged place without mistaking other bytes for a frame.

FORMAT = 1
MAGIC = b"cwl"
VERSIONED_MAGIC = MAGIC + bytes([FORMAT])
PADDING = b"\xa5" * 8

_HEADER = struct.Struct("<4sIQIIII")
HEADER_SIZE = _HEADER.size
_CHECKED_SIZE = HEADER_SIZE - 4
LENGTH_MAX = 1 << 31

_RECORD = struct.Struct("<BBHI")
_METADATA = struct.Struct("<BBHIHHIQQ")
_ENTRY = struct.Struct("<BBHIQQ")
_HARD_STATE = struct.Struct("<BBHIQQQ")
_MARK = struct.Struct("<BBHIQQII")

KIND_METADATA = 1
KIND_ENTRY = 2
KIND_HARD_STATE = 3
KIND_MARK = 4

_ENTRY_FIXED = _ENTRY.size - _RECORD.size


@dataclass(frozen=True, slots=True)
class Metadata:
    """The cluster and the member that a log belongs to. Constant for the lifetime of the log.

    Attributes:
        cluster_id: The cluster.
        member_id: The member.
        format: The version of the log format.
        salt: A random number that is part of each header check.
    """

    cluster_id: int
    member_id: int
    format: int = FORMAT
    salt: int = 0


@dataclass(frozen=True, slots=True)
class Frame:
    """A verified frame header."""

    offset: int
    length: int
    previous: int
    crc: int

    @property
    def body(self) -> int:
        return self.offset + HEADER_SIZE

    @property
    def end(self) -> int:
        return self.offset + HEADER_SIZE + self.length


Record = Metadata | Entry | HardState | SnapshotMetadata


class InvalidRecord(Exception):
    """A frame with a correct CRC contains an invalid record."""


def frame_size(body_length: int) -> int:
    """Return the size of a frame that contains `body_length` bytes of records."""
    return HEADER_SIZE + body_length + _padding(body_length)


def _padding(body_length: int) -> int:
    return 8 - body_length % 8  # 1 to 8: there is always padding


def build_frame(
    records: Sequence[bytes], offset: int, segment: int, previous: int, salt: int
) -> tuple[list[bytes], int]:
    """Return the buffers of a frame and its CRC, which the next frame continues."""
    length = sum(map(len, records))
    body = b"".join([*records, PADDING[: _padding(length)]])
    invariant(len(body) < LENGTH_MAX, "a frame is too long for its header", length=len(body))
    crc = zlib.crc32(body, previous)
    header = _HEADER.pack(VERSIONED_MAGIC, len(body), offset, segment, previous, crc, 0)[:_CHECKED_SIZE]
    return [header + zlib.crc32(header, salt).to_bytes(4, "little"), body], crc


def parse_header(data: bytes, position: int, segment: int, salt: int) -> Frame | None:
    """Return the frame header at `position`, or None if there is no header of this log."""
    if position + HEADER_SIZE > len(data):
        return None
    magic, length, offset, number, previous, crc, check = _HEADER.unpack_from(data, position)
    if magic != VERSIONED_MAGIC or offset != position or number != segment:
        return None
    if check != zlib.crc32(data[position : position + _CHECKED_SIZE], salt):
        return None
    return Frame(position, length, previous, crc)


def count_matching_fields(data: bytes, position: int, segment: int, previous: int) -> int:
    """Return how many of the four predictable header fields at `position` have the expected value."""
    if position + HEADER_SIZE > len(data):
        return 0
    magic, _, offset, number, before, _, _ = _HEADER.unpack_from(data, position)
    return sum((magic == VERSIONED_MAGIC, offset == position, number == segment, before == previous))


def is_body_intact(data: bytes, frame: Frame) -> bool:
    """Return True if the body is complete and its CRC continues that of the previous frame."""
    return frame.end <= len(data) and zlib.crc32(memoryview(data)[frame.body : frame.end], frame.previous) == frame.crc


def read_first_frame(data: bytes, segment: int) -> tuple[Frame, Metadata] | None:
    """Return the first frame of a segment. It contains the salt, so it is checked without it."""
    frame = parse_header(data, 0, segment, 0)
    if frame is None or not is_body_intact(data, frame):
        return None
    record = next(read_records(data, frame), None)
    return (frame, record) if isinstance(record, Metadata) else None


def encode_metadata(metadata: Metadata) -> bytes:
    """Return the record of `metadata`."""
    payload = _METADATA.size - _RECORD.size
    return _METADATA.pack(
        KIND_METADATA, 0, 0, payload, metadata.format, 0, metadata.salt, metadata.cluster_id, metadata.member_id
    )


def encode_hard_state(state: HardState) -> bytes:
    """Return the record of `state`."""
    return _HARD_STATE.pack(
        KIND_HARD_STATE, 0, 0, _HARD_STATE.size - _RECORD.size, state.term, state.vote, state.commit
    )


def encode_mark(mark: SnapshotMetadata) -> bytes:
    """Return the record of `mark`."""
    conf = mark.conf
    rest = struct.pack(f"<{len(conf.voters) + len(conf.learners)}Q", *conf.voters, *conf.learners)
    payload = _MARK.size - _RECORD.size + len(rest)
    return _MARK.pack(KIND_MARK, 0, 0, payload, mark.index, mark.term, len(conf.voters), len(conf.learners)) + rest


def _decode_mark(data: bytes, head: int) -> SnapshotMetadata:
    _, _, _, _, index, term, voters, learners = _MARK.unpack_from(data, head)
    ids = struct.unpack_from(f"<{voters + learners}Q", data, head + _MARK.size)
    return SnapshotMetadata(index, term, ConfState(ids[:voters], ids[voters:]))


def encode_entries(entries: Sequence[Entry], into: list[bytes]) -> None:
    """Append the records of `entries` to `into`."""
    pack = _ENTRY.pack
    for entry in entries:
        data = entry.data
        into.append(pack(KIND_ENTRY, entry.kind, 0, _ENTRY_FIXED + len(data), entry.term, entry.index))
        if data:
            into.append(data)


def read_records(data: bytes, frame: Frame) -> Iterator[Record]:
    """Yield the records of an intact frame.

    Raises:
        InvalidRecord: If a record is cut off or of an unknown kind.
    """
    position = frame.body
    while data[position] != PADDING[0]:  # every body ends in padding, and no record kind has this value
        if position + _RECORD.size > frame.end:
            raise InvalidRecord("a record header extends beyond the end of its frame")
        kind, detail, _, length = _RECORD.unpack_from(data, position)
        start, position = position + _RECORD.size, position + _RECORD.size + length
        if position >= frame.end:
            raise InvalidRecord(f"a record of {length} bytes extends beyond the end of its frame")
        yield _decode_record(data, kind, detail, start, position)


def _decode_record(data: bytes, kind: int, detail: int, start: int, end: int) -> Record:
    head = start - _RECORD.size
    try:
        if kind == KIND_ENTRY:
            _, _, _, _, term, index = _ENTRY.unpack_from(data, head)
            return Entry(term, index, detail, data[start + _ENTRY_FIXED : end])
        if kind == KIND_HARD_STATE:
            return HardState(*_HARD_STATE.unpack_from(data, head)[4:])
        if kind == KIND_MARK:
            return _decode_mark(data, head)
        if kind == KIND_METADATA:
            _, _, _, _, version, _, salt, cluster, member = _METADATA.unpack_from(data, head)
            return Metadata(cluster, member, version, salt)
    except struct.error as error:
        raise InvalidRecord(f"a record of kind {kind} is too short: {error}") from error
    raise InvalidRecord(f"unknown record kind {kind}")


# --- Recovery


@dataclass(slots=True)
class Recovered:
    """The contents of a log.

    Attributes:
        metadata: The cluster and the member that the log belongs to.
        hard_state: The last one. Its commit index is at least the index of the mark.
        mark: The newest snapshot mark; index 0 if there is none.
        entries: The entries after the mark, without gaps.
        torn_bytes: The length of the incomplete write that was removed from the end.
    """

    metadata: Metadata
    hard_state: HardState = field(default_factory=HardState)
    mark: SnapshotMetadata = field(default_factory=lambda: SnapshotMetadata(0, 0))
    entries: list[Entry] = field(default_factory=list)
    torn_bytes: int = 0

    @property
    def last_index(self) -> int:
        return self.entries[-1].index if self.entries else self.mark.index


@dataclass(slots=True)
class Tail:
    """Where writing continues in the last segment."""

    size: int = 0  # bytes the file holds, preallocated ones included
    position: int = 0
    last_crc: int = 0  # of the last frame
    torn: int = 0  # bytes after `position` that must be overwritten with zeros


class LogReader:
    """Reads a log after a restart.

    A write is one frame, and the next write starts only after the last one was synced. So a crash can damage only the
    last frame, and only in a specific way: some of its sectors were not written and are still zero. Such a torn write
    was never acknowledged and is removed. Any other damage may affect acknowledged writes, so the log is refused and
    never repaired. The format does not record which sectors were zero from the start, so later damage to a last frame
    with such a sector is mistaken for a torn write.
    """

    def __init__(self, files: Files) -> None:
        self._files = files
        self._path = Path()
        self._offset = 0
        self._metadata: Metadata | None = None
        self._hard_state = HardState()
        self._mark = SnapshotMetadata(0, 0)
        self._entries: list[Entry] = []
        self._tail = Tail()

    def read(self, segments: list[Segment]) -> tuple[Recovered, Tail]:
        """Read all segments.

        Raises:
            WalCorrupted: If something is missing or damaged in a way that a crash cannot explain.
            UnsupportedFormat: If another version wrote it.
        """
        for number, segment in enumerate(segments):
            self._path, self._offset = segment.path, 0
            if number and segment.sequence != segments[number - 1].sequence + 1:
                raise self._corrupted(f"segment {segment.sequence - 1:016x} before this file is missing")
            self._read_segment(segment, first=number == 0, last=number == len(segments) - 1)
        return self._result(), self._tail

    def _read_segment(self, segment: Segment, first: bool, last: bool) -> None:
        data = self._files.read(segment.path)
        opening, metadata = self._read_opening(data, segment)
        if self._metadata is not None and metadata != self._metadata:
            raise self._corrupted("this file belongs to another log")
        self._metadata = metadata
        if not first and opening.previous != self._tail.last_crc:
            raise self._corrupted("this file does not continue the one before it")
        self._tail = Tail(size=len(data))
        frame: Frame | None = opening
        while frame is not None:
            self._read_frame(data, frame)
            frame = self._next_frame(data, segment, metadata.salt)
        self._check_end(data, segment, metadata.salt, last)

    def _read_opening(self, data: bytes, segment: Segment) -> tuple[Frame, Metadata]:
        version = data[len(MAGIC)] if data.startswith(MAGIC) and len(data) > len(MAGIC) else FORMAT
        if version != FORMAT:
            age = "a newer version of coord; run that version" if version > FORMAT else "an unknown version of coord"
            raise UnsupportedFormat(
                f"{segment.path}: log format {version} was written by {age} (this one reads {FORMAT})"
            )
        opened = read_first_frame(data, segment.sequence)
        if opened is None:
            # A segment gets its name only after its first frame was synced, so a crash cannot cause this.
            raise self._corrupted("the segment does not begin with its metadata")
        return opened

    def _read_frame(self, data: bytes, frame: Frame) -> None:
        self._offset = frame.offset
        try:
            for record in read_records(data, frame):
                self._apply_record(record)
        except InvalidRecord as error:
            raise self._corrupted(str(error)) from error
        self._tail.position, self._tail.last_crc = frame.end, frame.crc

    def _apply_record(self, record: object) -> None:
        if isinstance(record, Entry):
            self._apply_entry(record)
        elif isinstance(record, HardState):
            self._hard_state = record
        elif isinstance(record, SnapshotMetadata):
            self._apply_mark(record)

    def _apply_entry(self, entry: Entry) -> None:
        entries = self._entries
        if entries:
            keep = entry.index - entries[0].index
            if keep > len(entries):
                raise self._corrupted(f"entry {entry.index} follows entry {entries[-1].index}")
            del entries[max(keep, 0) :]  # entries of a new leader replace uncommitted ones
        entries.append(entry)

    def _apply_mark(self, mark: SnapshotMetadata) -> None:
        if mark.index < self._mark.index:
            return
        self._mark = mark
        entries = self._entries
        behind = mark.index + 1 - entries[0].index if entries else 0
        if 0 < behind <= len(entries) and entries[behind - 1].term == mark.term:
            del entries[:behind]
        elif behind > 0:
            entries.clear()  # the snapshot came from a leader with a different log

    def _next_frame(self, data: bytes, segment: Segment, salt: int) -> Frame | None:
        frame = parse_header(data, self._tail.position, segment.sequence, salt)
        if frame is None or not is_body_intact(data, frame):
            return None
        if frame.previous != self._tail.last_crc:
            self._offset = frame.offset
            raise self._corrupted("a frame does not continue the one before it")
        return frame

    def _check_end(self, data: bytes, segment: Segment, salt: int, last: bool) -> None:
        """Check the bytes after the last intact frame: there must be none, or a torn write."""
        position = self._offset = self._tail.position
        rest = len(data[position:].rstrip(b"\0"))
        if rest == 0:
            return
        if not last:
            raise self._corrupted("a frame is damaged and a later segment exists")
        if _has_later_frame(data, position, segment.sequence, salt):
            raise self._corrupted("a frame is damaged and later ones were written after it was synced")
        if not _is_torn_write(data, position, segment.sequence, salt, self._tail.last_crc):
            raise self._corrupted("the last frame is complete but its checksum is wrong")
        self._tail.torn = rest

    def _result(self) -> Recovered:
        mark, state = self._mark, self._hard_state
        if self._entries and self._entries[0].index <= mark.index:
            del self._entries[: mark.index + 1 - self._entries[0].index]
        if self._entries and self._entries[0].index != mark.index + 1:
            raise self._corrupted(f"entries {mark.index + 1} to {self._entries[0].index - 1} are missing")
        if self._metadata is None:
            raise self._corrupted("there is no segment")
        if state.commit > (self._entries[-1].index if self._entries else mark.index):
            raise self._corrupted(f"entries up to {state.commit} were committed and the log ends before")
        # Everything up to the mark was applied, so it was committed, even if the hard state was not written since.
        state = HardState(max(state.term, mark.term), state.vote, max(state.commit, mark.index))
        return Recovered(self._metadata, state, mark, self._entries, self._tail.torn)

    def _corrupted(self, why: str) -> WalCorrupted:
        return WalCorrupted(self._path, self._offset, why)


def _has_later_frame(data: bytes, position: int, segment: int, salt: int) -> bool:
    # Clients choose the bytes of a body, so it is skipped. If the header that gives its length is lost too, only the
    # salt, which clients never see, tells a frame from a value that imitates one.
    damaged = parse_header(data, position, segment, salt)
    found = data.find(VERSIONED_MAGIC, position + 1 if damaged is None else damaged.end)
    while found >= 0:
        if parse_header(data, found, segment, salt) is not None:
            return True
        found = data.find(VERSIONED_MAGIC, found + 1)
    return False


def _is_torn_write(data: bytes, position: int, segment: int, salt: int, last_crc: int) -> bool:
    """Return True if the bytes at `position` can be the result of a write that a crash interrupted."""
    frame = parse_header(data, position, segment, salt)
    if frame is not None:
        return frame.end > len(data) or data[frame.end - 1] == 0 or _has_lost_sector(data, position, frame.end)
    header_end = position + HEADER_SIZE
    if _has_lost_sector(data, position, min(header_end, len(data))) or not data[header_end:].strip(b"\0"):
        return True
    # The header is neither intact nor lost, but a body follows. Check whether it was a header of this log.
    return count_matching_fields(data, position, segment, last_crc) < 2


def _has_lost_sector(data: bytes, start: int, end: int) -> bool:
    while start < end:
        stop = min(end, (start // SECTOR + 1) * SECTOR)
        if not data[start:stop].strip(b"\0"):
            return True
        start = stop
    return False


# --- Segment files

SUFFIX = ".wal"
_NAME = re.compile(r"([0-9a-f]{16})-([0-9a-f]{16})\.wal")
_TEMPORARY = ".tmp"
NO_SPACE = frozenset({errno.ENOSPC, errno.EDQUOT})


@dataclass(frozen=True, slots=True)
class Segment:
    """One file of the log.

    The name is `<sequence>-<first index>.wal`, both as 16 hex digits, as in etcd.

    Attributes:
        sequence: The number of the segment.
        first_index: The next entry when the segment was started. Earlier entries are in older segments.
        path: The path of the file.
    """

    sequence: int
    first_index: int
    path: Path


@dataclass(slots=True)
class PreparedFile:
    """A preallocated file that is not a segment yet. Renaming it makes it one."""

    path: Path
    file: OpenFile
    size: int


def segment_path(directory: Path, sequence: int, first_index: int) -> Path:
    """Return the path of a segment."""
    return directory / f"{sequence:016x}-{first_index:016x}{SUFFIX}"


def list_segments(files: Files, directory: Path) -> list[Segment]:
    """Return all segments, oldest first."""
    found = []
    for name in files.names(directory):
        match = _NAME.fullmatch(name)
        if match:
            found.append(Segment(int(match[1], 16), int(match[2], 16), directory / name))
    return sorted(found, key=lambda segment: segment.sequence)


class SegmentAllocator:
    """Preallocates disk space for the log.

    Two files are prepared: the next segment (`next.tmp`) and a small reserve (`reserve.tmp`). If the next segment
    cannot be allocated, `low_space` becomes true and the server refuses new writes. What must still be written, such as
    the alarm, fits into the rest of the current segment and the reserve.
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
        """Remove the files that an earlier process prepared. They may contain an incomplete first frame."""
        leftovers = [name for name in self._files.names(self._directory) if name.endswith(_TEMPORARY)]
        for name in leftovers:
            self._files.unlink(self._directory / name)
        if leftovers:
            self._files.sync_directory(self._directory)

    def refill(self) -> None:
        """Allocate the missing files and update `low_space`.

        Raises:
            OSError: If this fails for another reason than a full disk.
        """
        if self._reserve is None:
            self._reserve = self._try_prepare("reserve", self._reserve_size)
        if self._next is None:
            self._next = self._try_prepare("next", self.segment_size)
        self.low_space = not self.is_ready

    def allocate(self, need: int) -> PreparedFile:
        """Return a prepared file with room for `need` bytes.

        Raises:
            OSError: If there is none and none can be created.
        """
        prepared, self._next = self._next, None
        if prepared is None:
            prepared = self._try_prepare("next", max(need, self.segment_size))
        if prepared is None:
            self.low_space = True
            prepared, self._reserve = self._reserve, None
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
        return PreparedFile(path, file, size)
