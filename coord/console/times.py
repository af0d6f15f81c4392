"""Parses times, and formats the time between two events."""

from __future__ import annotations

import re
import time
from contextlib import suppress
from datetime import date, datetime, timedelta
from typing import Final

from coord.console.formatting import duration
from coord.console.masking import clip
from coord.errors import UsageError
from coord.types import HistoryEvent

_SECONDS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86400}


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


def elapsed(start: HistoryEvent, end: HistoryEvent | None) -> str:
    """Say how much time passed between two events, or until now. Return "" if the server's times do not show it."""
    first, last = start.server_time, time.time() if end is None else end.server_time
    if first is None or last is None or last < first:
        return ""
    length = f"{last - first:.1f} s" if last - first < 60 else duration(last - first)
    return f"at least {length}" if start.action in ("holding", "waiting") else length
