"""When a periodic job is due: at an interval, or by a cron expression. Times are Unix times in milliseconds."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from bisect import bisect_right
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any, Final
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from coord._core.durations import Duration, seconds
from coord.errors import UsageError
from coord.recipes._base.records import none_if_invalid

MIN_PERIOD: Final = 0.01
"""The shortest period, in seconds."""

MIN_GRACE: Final = 1000
"""The shortest grace period, in milliseconds.

No process wakes up exactly on time, so without a grace period runs would occasionally be skipped.
"""

CRON_ALIASES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}

_VALID_FORMS: Final = 'use seconds (300), a duration ("5m"), a cron expression ("*/5 * * * *") or an alias ("@daily")'

_CRON_FIELDS: Final = 5


class Schedule(ABC):
    """The schedule of a periodic job.

    Attributes:
        grace: How late a run may start, in milliseconds. None means until the next run is due.
    """

    grace: int | None

    @abstractmethod
    def current(self, wall: int) -> int:
        """Return the latest due time at or before the given time."""

    @abstractmethod
    def after(self, instant: int) -> int:
        """Return the first due time after the given time."""

    @abstractmethod
    def arguments(self) -> dict[str, object]:
        """Return the constructor arguments that determine the due times."""

    def next(self, last: int, wall: int) -> int:
        """Return the next due time, always later than `last`. Of any missed runs, only the latest is executed.

        Args:
            last: Due time of the latest run that was started.
            wall: The wall clock time in milliseconds.
        """
        current = self.current(wall)
        within_grace = self.grace is None or wall - current <= self.grace
        if current > last and within_grace:
            return current
        return self.after(max(current, last))


@dataclass(frozen=True, slots=True)
class Interval(Schedule):
    """A schedule at whole multiples of a period since the epoch.

    Attributes:
        period: The interval between due times, in milliseconds.
        offset: How far the due times are shifted, in milliseconds.
        grace: See `Schedule`.
    """

    period: int
    offset: int = 0
    grace: int | None = None

    def __str__(self) -> str:
        return f"{self.period / 1000:.12g} s"

    def arguments(self) -> dict[str, object]:
        """See `Schedule.arguments`."""
        return {"period": self.period, "offset": self.offset}

    def current(self, wall: int) -> int:
        """See `Schedule.current`."""
        return (wall - self.offset) // self.period * self.period + self.offset

    def after(self, instant: int) -> int:
        """See `Schedule.after`."""
        return self.current(instant) + self.period


class Cron(Schedule):
    """A cron expression in a time zone.

    Daylight saving time is handled as in Debian's cron. A job at a fixed time runs once: at 03:00 if 02:30 is skipped,
    and at the first 02:30 if it is repeated. A job whose minute or hour starts with ``*`` runs whenever the local time
    matches.

    Raises:
        UsageError: If the expression is invalid or never due, or the time zone is unknown.
    """

    def __init__(self, expression: str, zone: str | tzinfo = "UTC", grace: int | None = None) -> None:
        self.expression = " ".join(expression.split())
        self.grace = grace

        # pytz's zones keep their UTC offset in date arithmetic, which would shift runs across a daylight saving change.
        zone = getattr(zone, "zone", None) or zone
        try:
            self._zone = ZoneInfo(zone) if isinstance(zone, str) else zone
        except (LookupError, ValueError, OSError) as error:
            text = f"unknown time zone {zone!r}; if this machine has no time zone database, install the tzdata package"
            raise UsageError(text) from error

        try:
            self.after(0)  # validates the expression
        except CronSimError as error:
            raise UsageError(f"invalid cron expression {expression!r}: {error}") from error
        except StopIteration:  # cronsim has found no match in 50 years
            raise UsageError(f"invalid cron expression {expression!r}: it is never due") from None

    def __str__(self) -> str:
        return f"{self.expression!r} in {self._zone}"

    def arguments(self) -> dict[str, object]:
        """See `Schedule.arguments`."""
        return {"expression": self.expression, "zone": str(self._zone)}

    def current(self, wall: int) -> int:
        """See `Schedule.current`. Return the epoch if the job has never been due."""
        # The latest due time is the first second whose next due time is still to come. This uses bisection, because
        # cronsim's backward search mishandles a repeated 02:30.
        every_second = range(0, wall, 1000)
        return 1000 * bisect_right(every_second, wall, key=self.after)

    def after(self, instant: int) -> int:
        """See `Schedule.after`."""
        begin = datetime.fromtimestamp(instant // 1000, UTC).astimezone(self._zone)
        epoch = datetime.fromtimestamp(0, UTC)
        millisecond = timedelta(milliseconds=1)
        due_times = ((moment - epoch) // millisecond for moment in CronSim(self.expression, begin))

        # During a repeated hour, cronsim may return a time in its first occurrence, which has already passed.
        return next(due for due in due_times if due > instant)


def new_schedule(every: Duration, timezone: str | tzinfo | None, offset: Duration, grace: Duration | None) -> Schedule:
    """Return the schedule for a cron expression, an alias or a period. `AsyncEvery` documents the arguments."""
    grace_ms = None if grace is None else max(_milliseconds(seconds(grace, "grace")), MIN_GRACE)
    offset_ms = _milliseconds(seconds(offset, "offset"))

    if isinstance(every, str):
        every = CRON_ALIASES.get(every.strip().lower(), every)

    if isinstance(every, str) and len(every.split()) == _CRON_FIELDS:
        if offset_ms:
            raise UsageError("offset cannot be combined with a cron expression")
        zone = "UTC" if timezone is None else timezone
        return Cron(every, zone, grace_ms)

    try:
        period = seconds(every, "every")
    except UsageError:
        raise UsageError(f"invalid schedule {every!r}; {_VALID_FORMS}") from None
    if timezone is not None:
        raise UsageError(f"timezone requires a cron expression, got every={every!r}")
    if period < MIN_PERIOD:
        raise UsageError(f"the period must be at least {MIN_PERIOD} seconds, got {every!r}")
    return Interval(_milliseconds(period), offset_ms, grace_ms)


@none_if_invalid
def parse_schedule(value: bytes) -> tuple[dict[str, Any], int]:
    """Return the arguments of a stored schedule and the time since which it applies; None if it is invalid."""
    arguments = json.loads(value)
    since = int(arguments.pop("since", 0))
    return arguments, since


def _milliseconds(number: float) -> int:
    return round(number * 1000)
