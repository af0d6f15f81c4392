"""A union of key ranges, for permissions and for the deletes of a transaction."""

from bisect import bisect_right
from collections.abc import Iterable, Iterator

type Range = tuple[bytes, bytes | None]
"""A half-open range of keys. An end of None means no upper bound."""


class KeyRanges:
    """A union of key ranges. Overlapping or adjacent ones are merged, so that a lookup is a single binary search.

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
        starts = self._starts
        ends = self._ends
        for start, end in ranges:
            if end is not None and end <= start:
                continue

            # Find the existing ranges that overlap or touch the new one: those at [first:last].
            first = bisect_right(starts, start)
            last = len(starts) if end is None else bisect_right(starts, end)
            if first:
                previous_end = ends[first - 1]
                if previous_end is None or previous_end >= start:
                    first -= 1

            # Replace them with one range that covers them and the new one.
            merged_start = start
            merged_end = end
            if first < last:
                merged_start = min(start, starts[first])
                last_end = ends[last - 1]
                if end is None or last_end is None:
                    merged_end = None
                else:
                    merged_end = max(end, last_end)
            starts[first:last] = [merged_start]
            ends[first:last] = [merged_end]

    def contain(self, start: bytes, end: bytes | None) -> bool:
        """Return whether the union covers an entire range."""
        # Only the last range that starts at or before `start` can cover it.
        position = bisect_right(self._starts, start) - 1
        if position < 0:
            return False

        covered_end = self._ends[position]
        if covered_end is None:
            return True
        return end is not None and start < covered_end and end <= covered_end

    def end_after(self, key: bytes) -> bytes | None:
        """Return the end of the range that contains `key`, or None if it is unbounded. `key` must be in the union."""
        return self._ends[bisect_right(self._starts, key) - 1]
