"""Parses times, and formats those that are only known within bounds."""

from __future__ import annotations

import math
import re
import time
from contextlib import suppress
from datetime import date, datetime, timedelta
from typing import Final, NamedTuple

from coord.console.formatting import duration
from coord.console.masking import clip
from coord.errors import UsageError
from coord.types import HistoryEvent

_SECONDS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86400}
_YEAR_3000: Final = 32503680000


class Bounds(NamedTuple):
    """The earliest and the latest possible Unix time. An unknown bound is infinite."""

    earliest: float = -math.inf
    latest: float = math.inf


def bounds_of(event: HistoryEvent) -> Bounds:
    """Return an event's earliest and latest time. Clients write these, so implausible ones count as unknown."""
    earliest, latest = event.earliest or 0, event.latest or 0
    return Bounds(earliest if 0 < earliest < _YEAR_3000 else -math.inf, latest if 0 < latest < _YEAR_3000 else math.inf)


def parse_time(text: str) -> float | None:
    """Convert a local time, or a duration before now, to a Unix time. Return None for an empty string.

    Raises:
        UsageError: If it is neither.
    """
    if not (text := text.strip()):
        return None
    with suppress(ValueError, OverflowError, OSError):
        if ago := re.fullmatch(r"(\d{1,4}) ?(s|m|h|d)", text):
            return time.time() - int(ago[1]) * _SECONDS[ago[2]]
        if re.match(r"\d\d?:", text):
            today = datetime.fromisoformat(f"{date.today()} {'0' * (text[1] == ':')}{text}")
            return (today if today.timestamp() <= time.time() else today - timedelta(days=1)).timestamp()
        if (timestamp := datetime.fromisoformat(text).timestamp()) > 0:
            return timestamp
    raise UsageError(f"{clip(text, 40)!r} is not a time such as 03:12 or 2026-01-31 03:12, or a duration such as 10m")


def zone() -> str:
    """Return the name of the time zone in which times are shown and entered."""
    return time.strftime("%Z")


def clock(timestamp: float) -> str:
    """Format a Unix time in the local time zone, with the date unless it is today."""
    local = time.localtime(timestamp)
    return time.strftime("%H:%M:%S" if local[:3] == time.localtime()[:3] else "%Y-%m-%d %H:%M:%S", local)


def moment(event: HistoryEvent) -> str:
    """Say when an event happened, as precisely as that is known."""
    earliest, latest = (clock(bound) if math.isfinite(bound) else "" for bound in bounds_of(event))
    if earliest and latest:
        return earliest if earliest == latest else f"{earliest} to {latest}"
    return f"after {earliest}" if earliest else f"before {latest}" if latest else "time unknown"


def elapsed(start: Bounds, end: Bounds) -> str:
    """Say how much time passed between two events, as precisely as that is known."""
    least, most = max(0, end.earliest - start.latest), max(0, end.latest - start.earliest)
    if not math.isfinite(most):
        return f"at least {_length(least)}" if least else "unknown"
    if _length(least) == _length(most):
        return _length(most)
    return f"{_length(least)} to {_length(most)}" if least else f"at most {_length(most)}"


def _length(seconds: float) -> str:
    return f"{seconds * 1000:.0f} ms" if seconds < 0.1 else f"{seconds:.1f} s" if seconds < 10 else duration(seconds)
