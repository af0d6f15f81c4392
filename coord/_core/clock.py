"""The clock used to measure leases."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from coord._system.clock import continuous_time

now: Final[Callable[[], float]] = continuous_time
"""Return monotonic seconds, including time spent suspended, so that an expired lease never looks valid."""
