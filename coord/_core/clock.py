"""The clock that leases are measured with."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Final

# CLOCK_BOOTTIME continues while the machine is suspended. So after a suspension no lease is taken for valid that has
# expired. Only Linux has this clock.
_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)

now: Final[Callable[[], float]] = partial(time.clock_gettime, _CLOCK)
"""Return the seconds of a monotonic clock that includes the time of suspension.

It is a `partial`, which is faster than a function: each lock reads the clock a dozen times.
"""
