"""Outlier ejection: which instances a view avoids, because requests to them have failed."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from coord._core.backoff import exponential_delay

FIRST_EJECTION_SECONDS: Final = 5.0
LONGEST_EJECTION_SECONDS: Final = 300.0


@dataclass(slots=True)
class _Ejection:
    count: int  # the number of consecutive ejections
    until: float
    resets_at: float
    priority: float  # when it would end if it had begun with the latest failure


class Ejections:
    """Outlier ejection: instances that are temporarily skipped because requests to them failed.

    Args:
        first: The duration of the first ejection, in seconds. It doubles with each subsequent one.
        longest: The maximum duration, in seconds.
    """

    def __init__(self, first: float = FIRST_EJECTION_SECONDS, longest: float = LONGEST_EJECTION_SECONDS) -> None:
        self._first = first
        self._longest = longest
        self._ejections: dict[bytes, _Ejection] = {}

    def failed(self, key: bytes, now: float) -> None:
        """Record a failed request. A failure during an ejection does not prolong it: the request may predate it."""
        # Forget the ejections whose count has reset.
        for other_key, ejection in dict(self._ejections).items():
            if now >= ejection.resets_at:
                self._ejections.pop(other_key, None)

        previous = self._ejections.get(key)
        if previous is not None and now < previous.until:
            # Another ejection may have displaced this one, so that the instance gets requests again.
            previous.priority = now + exponential_delay(previous.count, self._first, self._longest)
            return

        # The count resets if no call fails for twice the ejection's duration after it ends.
        count = 1 if previous is None else previous.count + 1
        length = exponential_delay(count, self._first, self._longest)
        self._ejections[key] = _Ejection(count, until=now + length, resets_at=now + 3 * length, priority=now + length)

    def ejected(self, keys: Collection[bytes], now: float) -> set[bytes]:
        """Return the ejected instances among `keys`, preferring those that have failed repeatedly or recently.

        At most half of the instances are ejected, so a service is never left without any.
        """
        active: list[tuple[float, bytes]] = []
        for key, ejection in dict(self._ejections).items():
            if key in keys and now < ejection.until:
                active.append((ejection.priority, key))

        active.sort(reverse=True)
        return {key for _, key in active[: len(keys) // 2]}

    def next_end(self, now: float) -> float:
        """Return when the next ejection ends, or infinity if there is none."""
        ends = [ejection.until for ejection in list(self._ejections.values()) if now < ejection.until]
        return min(ends, default=math.inf)
