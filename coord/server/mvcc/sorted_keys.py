"""A sorted set of keys that adds and removes a run of adjacent keys in one operation."""

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final

PAGE_KEYS: Final = 1000
"""A page is split when it has twice as many keys, and merged with its neighbor when it has fewer than a quarter."""


class SortedKeys:
    """Distinct keys in ascending order, stored in pages.

    `sortedcontainers` has the same layout, but it moves keys one at a time, which dominates the cost of a large delete.
    """

    __slots__ = ("_bounds", "_pages")

    def __init__(self, keys: Iterable[bytes] = ()) -> None:
        ordered = sorted(keys)
        pages = [ordered[first : first + PAGE_KEYS] for first in range(0, len(ordered), PAGE_KEYS)]
        self._pages = pages or [[]]  # there is always at least one page
        # The largest key that each page may hold. The last page has no bound.
        self._bounds = [page[-1] for page in self._pages[:-1]]

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(self._pages)

    def add(self, key: bytes) -> None:
        """Add a key that is not in the set."""
        number = bisect_left(self._bounds, key)
        page = self._pages[number]
        insort(page, key)
        if len(page) >= 2 * PAGE_KEYS:
            self._split(number)

    def add_sorted(self, keys: list[bytes]) -> None:
        """Add keys that are in ascending order and not in the set."""
        done = 0
        while done < len(keys):
            number, position = self._locate(keys[done])
            page = self._pages[number]

            # Find the run of keys that belong at this position: those before the page's next key, or up to its bound.
            if position < len(page):
                end = bisect_left(keys, page[position], done)
            elif number < len(self._bounds):
                # The zero byte makes the run include a key that equals the bound.
                end = bisect_left(keys, self._bounds[number] + b"\0", done)
            else:
                end = len(keys)

            page[position:position] = keys[done:end]
            self._split(number)
            done = end

    def remove(self, key: bytes) -> None:
        """Remove a key that is in the set."""
        number = bisect_left(self._bounds, key)
        page = self._pages[number]
        del page[bisect_left(page, key)]
        if len(page) * 4 < PAGE_KEYS:
            self._merge(number)

    def remove_sorted(self, keys: list[bytes]) -> None:
        """Remove keys that are in ascending order and in the set."""
        done = 0
        while done < len(keys):
            number, position = self._locate(keys[done])
            page = self._pages[number]

            # Assume that the next keys are adjacent in this page, and check that by comparing the last of them.
            run = min(len(keys) - done, len(page) - position)
            if page[position + run - 1] != keys[done + run - 1]:  # other keys lie between them
                run = 1
            del page[position : position + run]
            done += run

            if len(page) * 4 < PAGE_KEYS:
                self._merge(number)

    def select(self, start: bytes, end: bytes | None, limit: int | None = None) -> list[bytes]:
        """Return up to `limit` keys with start <= key < end."""
        first_page, position = self._locate(start)
        selected: list[bytes] = []
        for number in range(first_page, len(self._pages)):
            page = self._pages[number]
            stop = len(page) if end is None else bisect_left(page, end, position)
            if limit is not None:
                stop = min(stop, position + limit - len(selected))

            selected += page[position:stop]
            if stop < len(page):
                break
            position = 0
        return selected

    def count(self, start: bytes, end: bytes | None) -> int:
        """Count the keys with start <= key < end. The cost is proportional to the number of their pages."""
        first_page, start_position = self._locate(start)
        if end is None:
            last_page = len(self._pages)
            end_position = 0
        else:
            last_page, end_position = self._locate(max(start, end))
        return sum(map(len, self._pages[first_page:last_page])) + end_position - start_position

    def _locate(self, key: bytes) -> tuple[int, int]:
        """Return the page and the position at which `key` is or would be."""
        number = bisect_left(self._bounds, key)
        return number, bisect_left(self._pages[number], key)

    def _split(self, number: int) -> None:
        """Cut new pages off the end of a page for as long as it is too large."""
        page = self._pages[number]
        while len(page) >= 2 * PAGE_KEYS:
            self._pages.insert(number + 1, page[-PAGE_KEYS:])
            del page[-PAGE_KEYS:]
            self._bounds.insert(number, page[-1])

    def _merge(self, number: int) -> None:
        """Merge a page with the next one. The last page is merged with the one before it, if there is one."""
        if not self._bounds:
            return

        number = min(number, len(self._bounds) - 1)
        self._pages[number] += self._pages.pop(number + 1)
        del self._bounds[number]
        self._split(number)
