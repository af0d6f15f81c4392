"""Defers full garbage collections until the server is idle."""

import gc
import time
from collections.abc import Callable

GC_CHECK_SECONDS = 1.0
GC_MAX_INTERVAL = 3600.0
"""Maximum seconds between collections on a server that is never idle, so that cyclic garbage stays bounded."""

# Collecting 20,000 young objects takes less than a millisecond. The third number prevents automatic full collections.
_THRESHOLDS = (20_000, 50, 1_000_000)


class IdleGarbageCollector:
    """Runs full garbage collections while the server is idle.

    A full collection visits every tracked object and blocks the server for about 100 ms per few hundred thousand keys.
    Young objects are collected as usual.
    """

    def __init__(self, calls: Callable[[], int]) -> None:
        """`calls` returns the number of calls that the server has received so far."""
        self._calls = calls
        self._last_calls = calls()
        self._last_collection = time.monotonic()

    def check(self) -> None:
        """Collect if the server is idle and the oldest generation has grown, or after `GC_MAX_INTERVAL` in any case.

        It is idle if there have been no calls since the last check. Call this every `GC_CHECK_SECONDS`.
        """
        calls = self._calls()
        now = time.monotonic()
        idle = calls == self._last_calls
        self._last_calls = calls

        # The third count is 0 if no objects have reached the oldest generation since the last full collection.
        _, _, old_count = gc.get_count()
        overdue = now - self._last_collection > GC_MAX_INTERVAL
        if (idle and old_count) or overdue:
            gc.collect()
            self._last_collection = now


def freeze_startup_objects() -> None:
    """Exclude startup objects from later collections, and leave full collections to `IdleGarbageCollector`."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*_THRESHOLDS)
