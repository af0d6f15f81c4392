"""Exponential backoff without a clock, so that state machines and the simulator can use it too."""

from __future__ import annotations

import random
from typing import Final

_RANDOM: Final = random.SystemRandom()  # unaffected by forks and by the application's seed
_DOUBLINGS_MAX: Final = 32  # after a long outage, the factor would be too large for a float


def exponential_delay(failures: int, first: float, limit: float) -> float:
    """Return a delay that is `first` after one failure, and doubles with each further one up to `limit`."""
    doublings = min(failures - 1, _DOUBLINGS_MAX)
    return min(limit, first * (1 << doublings))


def jittered(delay: float) -> float:
    """Shorten a delay by at most half, so that clients that failed together do not retry together."""
    return delay * _RANDOM.uniform(0.5, 1)
