"""Remembers how many keys a paged read has left.

Every page reports the number of keys in the rest of its range. At an old revision, counting means visiting them all,
which would make the whole read quadratic.
"""

from typing import Final

MAX_RANGES: Final = 1024
MAX_KEY_BYTES: Final = 4096


class RangeCounts:
    """The number of keys in recently read ranges. An entry never becomes wrong, because its revision is committed."""

    def __init__(self) -> None:
        self._counts: dict[tuple[bytes, bytes, int], int] = {}

    def get(self, key: bytes, range_end: bytes, revision: int) -> int | None:
        """Return the number of keys in a range, or None if it is unknown."""
        return self._counts.get((key, range_end, revision))

    def add(self, key: bytes, range_end: bytes, revision: int, count: int) -> None:
        """Remember a count at a committed revision, unless the keys are very long. Evict the oldest if necessary."""
        if len(key) + len(range_end) > MAX_KEY_BYTES:
            return

        self._counts[key, range_end, revision] = count
        if len(self._counts) > MAX_RANGES:
            oldest = next(iter(self._counts))
            del self._counts[oldest]
