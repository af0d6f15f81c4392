"""A union of key ranges, for permissions and for the deletes of a transaction."""

from bisect import bisect_right
from collections.abc import Iterable, Iterator

Range = tuple[bytes, bytes | None]
"""A half-open range of keys. An end of None means no upper bound."""


class KeyRanges:
    """Overlapping or adjacent ranges are merged, so that a lookup is a single binary search.

    A plain list would be too slow: a nested transaction of 1.5 MB can contain 70,000 operations.
    """

    def __init__(self, ranges: Iterable[Range] = ()) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes | None] = []
        self.update(ranges)

    def __iter__(self) -> Iterator[Range]:
        return zip(self._starts, self._ends, strict=True)

    def update(self, ranges: Iterable[Range]) -> None:
        """Add ranges. Empty ones are ignored."""
        starts, ends = self._starts, self._ends
        for start, end in ranges:
            if end is not None and end <= start:
                continue
            first, last = bisect_right(starts, start), len(starts) if end is None else bisect_right(starts, end)
            if first and ((before := ends[first - 1]) is None or before >= start):
                first -= 1
            if first < last:
                tail = ends[last - 1]
                merged = min(start, starts[first]), None if end is None or tail is None else max(end, tail)
            else:
                merged = start, end
            starts[first:last], ends[first:last] = [merged[0]], [merged[1]]

    def contain(self, start: bytes, end: bytes | None) -> bool:
        """Return whether the union covers an entire range."""
        at = bisect_right(self._starts, start) - 1
        if at < 0:
            return False
        last = self._ends[at]
        return last is None or (end is not None and start < last and end <= last)

    def end_after(self, key: bytes) -> bytes | None:
        """Return the end of the range that contains `key`, which must be in the union."""
        return self._ends[bisect_right(self._starts, key) - 1]
