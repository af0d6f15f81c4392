"""The clock that leases are measured with."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from coord._system.clock import continuous_time

now: Final[Callable[[], float]] = continuous_time
"""Return the seconds of a monotonic clock that includes suspension, so that no expired lease is considered valid."""
