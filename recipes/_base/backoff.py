"""The delay before a user's function is called again after it has failed."""

from __future__ import annotations

import random
from typing import Final

FIRST_DELAY_SECONDS: Final = 1.0


def exponential_delay(failures: int, limit: float) -> float:
    """Return a delay in seconds that doubles with each failure, up to `limit`. Jitter shortens it by at most half."""
    return min(limit, FIRST_DELAY_SECONDS * (1 << min(failures - 1, 32))) * random.uniform(0.5, 1)
