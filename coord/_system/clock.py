"""A monotonic clock that keeps running while the machine is suspended."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from functools import partial

continuous_time: Callable[[], float]
"""A `partial` is faster than a function, and each lock reads the clock a dozen times."""

LONGEST_WAIT: float
"""Maximum seconds a blocking wait may last before its thread checks the clock and pending signals."""

if sys.platform == "win32":
    continuous_time = time.monotonic
    LONGEST_WAIT = 0.25  # Ctrl-C does not interrupt a wait
elif sys.platform == "linux":
    continuous_time = partial(time.clock_gettime, time.CLOCK_BOOTTIME)
    LONGEST_WAIT = 10.0
else:
    continuous_time = partial(time.clock_gettime, time.CLOCK_MONOTONIC)  # time.monotonic() pauses in macOS sleep
    LONGEST_WAIT = 10.0
