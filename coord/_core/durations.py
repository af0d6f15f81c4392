"""Durations and timeouts. The API accepts seconds, a `timedelta`, or a string such as ``"1h30m"``."""

from __future__ import annotations

import re
from datetime import timedelta
from typing import Final

from coord._core.model import LONGEST_TIMEOUT, LONGEST_TTL, Default
from coord.errors import UsageError

Duration = float | timedelta | str
"""Seconds, a `timedelta`, or a string with the units ms, s, m, h and d, such as ``"30s"`` or ``"1h30m"``."""

Timeout = Duration | Default | None
"""A `Duration`, None for no limit, or `DEFAULT`. With 0, a call makes one attempt and does not wait."""

CALL_SECONDS: Final = 5.0
"""Default request timeout. Also used for requests that ignore the caller's timeout."""

NO_WAIT: Final = 1.0
"""Timeout for the single request made by a call with ``timeout=0``."""

LONGEST: Final = 1e11
"""Cap for longer durations, including infinity. 3,000 years can still be added to a date without overflow."""

_UNITS: Final = {"d": 86400.0, "h": 3600.0, "m": 60.0, "s": 1.0, "ms": 0.001}
_TERM: Final = r"([0-9]+(?:\.[0-9]+)?)(ms|[dhms])"


def seconds(value: Duration, name: str) -> float:
    """Convert a duration to seconds, at most `LONGEST`.

    Raises:
        UsageError: If it is negative or not a duration.
    """
    number = value.total_seconds() if isinstance(value, timedelta) else value
    if isinstance(number, str) and re.fullmatch(f"(?:{_TERM})+", number):
        number = sum(float(amount) * _UNITS[unit] for amount, unit in re.findall(_TERM, number))

    # `not number >= 0` also rejects NaN.
    if isinstance(number, bool) or not isinstance(number, (int, float)) or not number >= 0:
        raise UsageError(f"{name} must be seconds (0 or more), a timedelta or a string such as '1h30m', got {value!r}")
    return float(min(number, LONGEST))


def ttl_seconds(ttl: Duration, what: str = "ttl") -> float:
    """Convert a lease TTL to seconds. `what` names the argument in errors.

    Raises:
        UsageError: If it is not a duration, or too short or too long for a lease.
    """
    number = seconds(ttl, what)
    if not 0 < number <= LONGEST_TTL:
        raise UsageError(f"{what} must be greater than 0 and at most {LONGEST_TTL} seconds, got {ttl!r}")
    return number


def timeout_seconds(timeout: Timeout, default: float | None) -> float | None:
    """Convert a timeout to seconds, with `default` for `DEFAULT`. None, or `LONGEST_TIMEOUT` and more, gives None.

    Raises:
        UsageError: If it is negative or not a duration.
    """
    if isinstance(timeout, Default):
        return default
    if timeout is None:
        return None

    number = seconds(timeout, "timeout")
    if number >= LONGEST_TIMEOUT:
        return None
    return number


def waits(timeout: Timeout) -> bool:
    """Return whether a call with this timeout waits. A timeout of 0 means a single attempt."""
    return timeout_seconds(timeout, None) != 0


def at_least_zero(timeout: Timeout) -> Timeout:
    """Replace a negative timeout with 0, as `threading.Event.wait` does. Deadline arithmetic yields such values."""
    number = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
    if isinstance(number, (int, float)) and number < 0:
        return 0
    return timeout


def describe_duration(length: float) -> str:
    """Format a number of seconds for an operator: "45 s", or "12 min" from two minutes on."""
    if length < 120:
        return f"{length:.0f} s"
    return f"{length / 60:,.0f} min"
