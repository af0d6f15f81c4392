"""Splits a member's state into parts, for sending to a member that is too far behind to catch up from the log.

The durable state is sent, which may be newer than the snapshot that Raft requested; the last part contains its log
position. Each part has a sequence number and a running checksum, so an interrupted transfer can resume after the last
part received, and lost, duplicated or corrupt parts are detected immediately.
"""

from __future__ import annotations

import zlib
from array import array
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from coord.server.peers.peer_pb2 import StateResponse
from coord.server.storage.backend import Bucket
from coord.server.storage.reading import DatabaseReader

PART_BYTES: Final = 1 << 20

RESUME_SECONDS: Final = 60.0
"""How long the sender keeps an interrupted transfer available for resumption."""

_BUCKETS: Final = list(Bucket)


@dataclass(frozen=True, slots=True)
class Position:
    """The position at the end of a part.

    Attributes:
        number: The part number; 0 before the first part.
        checksum: The running checksum up to this position.
        bucket: The index of the current bucket in `Bucket`.
        key: The last key sent from that bucket; empty at the start of the bucket.
    """

    number: int = 0
    checksum: int = 0
    bucket: int = 0
    key: bytes = b""


def state_parts(reader: DatabaseReader, after: Position) -> Iterator[tuple[StateResponse, Position]]:
    """Yield the parts after a position, each with its end position. Reads from disk."""
    position = after
    for bucket_index in range(after.bucket, len(_BUCKETS)):
        start = b""
        if bucket_index == position.bucket and position.key:
            start = position.key + b"\0"  # the smallest key after the last one that was sent
        for part in _bucket_parts(reader, _BUCKETS[bucket_index], start):
            position = _numbered(part, position, bucket_index, part.keys[-1])
            yield part, position

    # The last part has no records, only the log position. Its end lies beyond the last bucket.
    index, term = reader.applied
    last = StateResponse(index=index, term=term)
    yield last, _numbered(last, position, len(_BUCKETS), b"")


def _bucket_parts(reader: DatabaseReader, bucket: Bucket, start: bytes) -> Iterator[StateResponse]:
    """Yield the records of a bucket from the key `start`, in parts of about `PART_BYTES`."""
    part = StateResponse(bucket=bucket.value)
    size = 0
    for key, value in reader.scan(bucket, start):
        part.keys.append(key)
        part.values.append(value)
        size += len(key) + len(value)
        if size >= PART_BYTES:
            yield part
            part = StateResponse(bucket=bucket.value)
            size = 0
    if size:
        yield part


def _numbered(part: StateResponse, previous: Position, bucket: int, key: bytes) -> Position:
    """Set a part's number and checksum, and return its end position."""
    part.number = previous.number + 1
    part.checksum = checksum(part, previous.checksum)
    return Position(number=part.number, checksum=part.checksum, bucket=bucket, key=key)


def checksum(part: StateResponse, previous: int) -> int:
    """Extend the running checksum `previous` with this part."""
    head = f"{part.bucket} {part.index} {part.term}".encode()
    lengths = array("Q", [len(field) for field in (*part.keys, *part.values)]).tobytes()
    return zlib.crc32(b"".join((head, lengths, *part.keys, *part.values)), previous)
