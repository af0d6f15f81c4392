"""The ranges of keys that a user may read or write."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from coord._core.keys import prefix_end

type KeyRange = tuple[bytes, bytes]
"""A start key and a range end, as in etcd: an empty end means a single key, and a zero byte means no upper bound."""

EVERYTHING: Final = (b"\0", b"\0")


def without_overlaps(ranges: Iterable[KeyRange]) -> list[KeyRange]:
    """Sort ranges and join those that overlap, so that watching all of them reports each event once."""
    joined: list[KeyRange] = []
    for keys in sorted(ranges):
        start, end = keys
        if not joined or not _reaches(joined[-1], start + b"\0"):
            joined.append(keys)
        elif end == b"\0" or not _reaches(joined[-1], _end_of(keys)):
            joined[-1] = (joined[-1][0], end)
    return joined


def covers(ranges: Sequence[KeyRange], start: bytes, end: bytes) -> bool:
    """Return whether sorted ranges together contain all keys from `start` up to, but without, `end`."""
    position = start  # the first key that is not covered so far
    for keys in ranges:
        if keys[0] <= position:
            if _reaches(keys, end):
                return True
            position = max(position, _end_of(keys))
    return False


def overlap(first: KeyRange, second: KeyRange) -> KeyRange | None:
    """Return the keys that two ranges share, always with an end, or None if there are none."""
    start = max(first[0], second[0])
    ends = [_end_of(keys) for keys in (first, second) if keys[1] != b"\0"]
    if not ends:
        return start, b"\0"
    return (start, min(ends)) if start < min(ends) else None


def within(ranges: Iterable[KeyRange], prefix: bytes) -> list[KeyRange]:
    """Return the parts of the ranges whose keys have this prefix."""
    return [shared for keys in ranges if (shared := overlap(keys, (prefix, prefix_end(prefix))))]


def _end_of(keys: KeyRange) -> bytes:
    start, end = keys
    return end or start + b"\0"


def _reaches(keys: KeyRange, end: bytes) -> bool:
    """Return whether a range ends no earlier than at `end`."""
    return keys[1] == b"\0" or _end_of(keys) >= end
