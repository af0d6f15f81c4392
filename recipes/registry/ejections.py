"""Outlier ejection: which instances a view avoids, because requests to them have failed.

`Ejections` records the failures, and any thread may call it at any time. `Ejected` derives from it who is avoided.
"""

from __future__ import annotations

import heapq
import math
from bisect import bisect_left, insort
from collections.abc import Iterator
from typing import Final, NamedTuple

from coord._core.backoff import exponential_delay

FIRST_EJECTION_SECONDS: Final = 5.0
LONGEST_EJECTION_SECONDS: Final = 300.0


class _Ejection(NamedTuple):
    """One instance's latest ejection. They sort by priority."""

    priority: float  # when it would end if it had begun with the latest failure
    key: bytes
    streak: int  # the number of consecutive ejections
    until: float
    resets_at: float


class Ejections:
    """The instances whose requests have failed recently.

    Args:
        first: The duration of the first ejection, in seconds. It doubles with each subsequent one.
        longest: The maximum duration, in seconds.
    """

    def __init__(self, first: float = FIRST_EJECTION_SECONDS, longest: float = LONGEST_EJECTION_SECONDS) -> None:
        self._first = first
        self._longest = longest
        self._ejections: dict[bytes, _Ejection] = {}
        self._tidy_above = 0

    def failed(self, key: bytes, now: float) -> None:
        """Record a failed request. A failure during an ejection does not prolong it: the request may predate it."""
        previous = self._ejections.get(key)
        if previous is not None and now < previous.until:
            # Another ejection may have displaced this one, so that the instance gets requests again.
            priority = now + exponential_delay(previous.streak, self._first, self._longest)
            self._ejections[key] = previous._replace(priority=priority)
            return

        # The streak resets if no call fails for twice the ejection's duration after it ends.
        streak = 1 if previous is None or now >= previous.resets_at else previous.streak + 1
        length = exponential_delay(streak, self._first, self._longest)
        self._ejections[key] = _Ejection(now + length, key, streak, until=now + length, resets_at=now + 3 * length)

        if len(self._ejections) > self._tidy_above:  # only when they have doubled, so that a failure stays cheap
            for ejection in list(self._ejections.values()):
                if now >= ejection.resets_at:
                    self._ejections.pop(ejection.key, None)
            self._tidy_above = 2 * len(self._ejections)

    def active(self, key: bytes, now: float) -> _Ejection | None:
        """Return an instance's ejection, unless that has ended."""
        ejection = self._ejections.get(key)
        return ejection if ejection is not None and now < ejection.until else None


class Ejected:
    """The instances to avoid, preferring those that have failed repeatedly or recently. Not thread-safe.

    At most half of the instances are ejected, so a service is never left without any. Other failing ones are spared.

    Attributes:
        keys: Their keys. After an `update`, these are right only once `settle` has run.
    """

    def __init__(self, ejections: Ejections) -> None:
        self.keys: set[bytes] = set()
        self._ejections = ejections
        self._failing: dict[bytes, _Ejection] = {}
        self._ejected: list[_Ejection] = []  # sorted, like `_spared`
        self._spared: list[_Ejection] = []
        self._ends: list[tuple[float, bytes]] = []  # a heap, which may have ejections that no longer count

    @property
    def next_end(self) -> float:
        """When to call `ended`, or infinity."""
        return self._ends[0][0] if self._ends else math.inf

    def ended(self, now: float) -> Iterator[bytes]:
        """Yield the instances that need an `update`, because their ejection has ended."""
        while self.next_end <= now:
            yield heapq.heappop(self._ends)[1]

    def update(self, key: bytes, now: float, *, usable: bool) -> bool:
        """Look at an instance again. Return whether its ejection has changed."""
        old = self._failing.get(key)
        new = self._ejections.active(key, now) if usable else None
        if new is old:
            return False

        if old is not None:
            ranking = self._ejected if key in self.keys else self._spared
            del ranking[bisect_left(ranking, old)], self._failing[key]
            self.keys.discard(key)
        if new is not None:
            self._failing[key] = new
            insort(self._spared, new)
            if old is None or old.until != new.until:
                heapq.heappush(self._ends, (new.until, key))
        return True

    def settle(self, instances: int) -> Iterator[bytes]:
        """Eject the worst among this many usable instances, and yield those that were ejected or spared for that."""
        ejected, spared = self._ejected, self._spared
        limit = instances // 2

        while spared and (len(ejected) < limit or (ejected and spared[-1] > ejected[0])):
            insort(ejected, worst := spared.pop())
            self.keys.add(worst.key)
            yield worst.key

        while len(ejected) > limit:
            insort(spared, mildest := ejected.pop(0))
            self.keys.remove(mildest.key)
            yield mildest.key
