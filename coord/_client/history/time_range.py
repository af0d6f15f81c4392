"""Parses the times that people enter for `coord history` and in the console, which include all that these print."""

from __future__ import annotations

import re
import time
from contextlib import suppress
from datetime import date, datetime, timedelta
from typing import Final, NamedTuple

from coord._core.durations import seconds
from coord.errors import UsageError

_MAX_LENGTH: Final = 120
_INSTANT: Final = timedelta(microseconds=1)
_DAY: Final = timedelta(days=1)
_UNIT_NAME: Final = re.compile(r"(?<=\d)(?:sec(?:ond)?|min(?:ute)?|hour|day)s?")

_CALENDAR_TIME: Final = re.compile(
    r"""
    (?: (?P<date> (?:\d{4}-)? \d\d-\d\d ) (?: [T\ ] | \Z ) | (?= \d\d?: ) )  # an hour alone needs a date
    (?P<clock> \d\d? (?: :\d\d (?: :\d\d (?P<fraction> [.,]\d+ )? )? )? )?
    \ ? (?: (?P<offset> Z | UTC | [+-]\d\d (?: :?\d\d )? ) | (?P<zone> [a-z][a-z\ .]* ) )?
    """,
    re.ASCII | re.IGNORECASE | re.VERBOSE,
)
_DOTTED_TIME: Final = re.compile(r"(?:[01]?\d|2[0-3])\.[0-5]\d")  # such as 20.59
_BOUNDS: Final = re.compile(r"(\S+) (\S+) to (\d\d:\S+) (.+)")  # two times that share their date and zone


class _Period(NamedTuple):
    """The first and the last Unix time that a text stands for. A minute, for example, has 60 seconds."""

    first: float
    last: float


def parse_range(since: str, until: str) -> tuple[float | None, float | None]:
    """Return the Unix times at which `since` begins and `until` ends. An empty text gives None.

    A time of day in `since` is its latest occurrence. In `until` it is today's, unless that is still to come and the
    range began yesterday, before that time.

    Raises:
        UsageError: If a text is neither a time nor a duration.
    """
    now = time.time()
    today = date.fromtimestamp(now)
    yesterday = today - _DAY

    start = None
    if since.strip():
        start = _parse(since, today, now).first
        if start > now:
            start = _parse(since, yesterday, now).first
    if not until.strip():
        return start, None

    end = _parse(until, today, now)
    if start is not None and end.first > now and date.fromtimestamp(start) == yesterday:
        earlier = _parse(until, yesterday, now)
        if earlier.last >= start:
            end = earlier
    return start, end.last


def parse_duration(text: str) -> float:
    """Return the seconds in a duration with units, such as "1h30m", "10 min" or "2 hours".

    Raises:
        UsageError: If it is not such a duration.
    """
    # Spaces may surround a unit. One between two digits stays, and is refused.
    compact = re.sub(r"(?<=[a-z]) | (?=[a-z])", "", " ".join(text[:_MAX_LENGTH].lower().split()))
    try:
        return seconds(_UNIT_NAME.sub(lambda unit: unit[0][0], compact), "duration")
    except UsageError:
        raise UsageError(f"{text[:40]!r} is not a duration with a unit, such as 30m or 2h") from None


def _parse(text: str, day: date, now: float) -> _Period:
    """Return the period that a text stands for. A time without a date is on `day`."""
    words = " ".join(text[:_MAX_LENGTH].split()).removesuffix(" (client)")

    if _DOTTED_TIME.fullmatch(words):
        raise UsageError(f"{words!r} is not a time; write {words.replace('.', ':')}, or {words}s for a duration")

    with suppress(ValueError, OverflowError, OSError, UsageError):
        # The history prints an event that has no exact time as "A to B".
        first, _, last = _BOUNDS.sub(r"\1 \2 \4 to \1 \3 \4", words).partition(" to ")
        period = _Period(_parse_one(first, day, now).first, _parse_one(last or first, day, now).last)
        time.localtime(period.first)  # refuses a time that cannot be printed
        return period

    raise UsageError(f"{text[:40]!r} is not a time such as 03:12 or 2026-01-31 03:12, or a duration such as 10m")


def _parse_one(text: str, day: date, now: float) -> _Period:
    if match := _CALENDAR_TIME.fullmatch(text):
        return _calendar_time(match, day)

    if text.lower() in ("now", "just now"):
        moment = now
    elif text.startswith("in "):
        moment = now + parse_duration(text.removeprefix("in "))
    elif text.replace(".", "", 1).isdigit():  # as everywhere on the command line, a plain number means seconds
        moment = now - float(text)
    else:
        moment = now - parse_duration(text.removesuffix(" ago"))
    return _Period(moment, moment)


def _calendar_time(match: re.Match[str], day: date) -> _Period:
    """Return the whole day, hour, minute or second that a match of `_CALENDAR_TIME` names."""
    if match["date"]:
        day = _date(match["date"], day)

    parts = match["clock"].split(":") if match["clock"] else []
    clock = ":".join(part.zfill(2) for part in parts) or "00"
    offset = (match["offset"] or "").upper().replace("UTC", "Z")
    first = datetime.fromisoformat(f"{day}T{clock}{offset}")

    lengths = (_DAY, timedelta(hours=1), timedelta(minutes=1), timedelta(seconds=1))
    last = first if match["fraction"] else first + lengths[len(parts)] - _INSTANT
    return _Period(min(_occurrences(first, match["zone"])), max(_occurrences(last, match["zone"])))


def _date(text: str, today: date) -> date:
    """Parse a date. One without a year, as on the axis of a timeline, is in the last twelve months."""
    if text.count("-") == 2:
        return date.fromisoformat(text)
    year = today.year if text <= f"{today + _DAY:%m-%d}" or today.month == 12 else today.year - 1
    return date.fromisoformat(f"{year}-{text}")


def _occurrences(moment: datetime, zone: str | None) -> list[float]:
    """Return the Unix times of a local time. When the clocks go back, there are two, unless `zone` selects one.

    Raises:
        ValueError: If `zone` is not the name of the local time zone at that time.
    """
    stamps = [moment.replace(fold=fold).timestamp() for fold in (0, 1)]
    if zone is not None:
        stamps = [stamp for stamp in stamps if time.strftime("%Z", time.localtime(stamp)).lower() == zone.lower()]
    if not stamps:
        raise ValueError("unknown time zone")
    return stamps
