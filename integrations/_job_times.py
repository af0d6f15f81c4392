"""The times of APScheduler's jobs that each process chooses for itself: those of intervals, and those with jitter.

A leader records when these jobs are next due, and its successor continues with these times instead of its own.

A release that changes a job's ``start_date`` keeps its own times. However, a date cannot be told from APScheduler's
default if it falls into the time that the process has been running, or is one interval later than that.
"""

from __future__ import annotations

import json
import logging
import re
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from hashlib import blake2b
from itertools import islice
from typing import Any, Final

from apscheduler.job import Job
from apscheduler.triggers.base import BaseTrigger
from apscheduler.triggers.combining import AndTrigger, OrTrigger
from apscheduler.triggers.interval import IntervalTrigger

from coord.integrations._job_faults import JobFaults

_CALENDAR_INTERVAL: tuple[Any, ...] = ()
with suppress(ImportError):  # new in APScheduler 3.11
    from apscheduler.triggers.calendarinterval import CalendarIntervalTrigger

    _CALENDAR_INTERVAL = (CalendarIntervalTrigger,)

MAX_JOBS: Final = 200
"""For how many jobs the next run is recorded. The record is written with every run, so it must stay small."""

_DEFAULT_ID: Final = re.compile(r"[0-9a-f]{32}")

_now = logging.makeLogRecord({})
_PROGRAM_START: Final = _now.created - _now.relativeCreated / 1000
"""When `logging` was imported. That precedes every trigger, even one that is older than this module or than a fork."""


def has_jitter(job: Job) -> bool:
    """Return whether the job's trigger, or a part of it, adds a random delay."""
    with suppress(Exception):  # in a trigger of the user's own, this attribute may be anything
        return any(getattr(part, "jitter", None) for part in _parts(job.trigger))
    return False


def has_own_times(job: Job) -> bool:
    """Return whether two processes may disagree about when this job is due. A paused job is never due."""
    if job.next_run_time is None:
        return False
    intervals = IntervalTrigger, *_CALENDAR_INTERVAL
    return has_jitter(job) or any(isinstance(part, intervals) for part in _parts(job.trigger))


def next_runs(jobs: Iterable[Job], faults: JobFaults) -> dict[str, float]:
    """Return the next run of the first jobs that have their own times, by a name that all processes agree on."""
    runs = {}
    for job in islice(filter(has_own_times, jobs), MAX_JOBS):
        with faults.contained(job):
            runs[_name_with_start(job)] = job.next_run_time.timestamp()
    return runs


def adopt(recorded: Mapping[str, float], jobs: Iterable[Job], last_run: datetime, faults: JobFaults) -> None:
    """Move each job to the first run after `last_run` that follows from its recorded time."""
    times = {name.partition("/")[0]: run for name, run in recorded.items()} | dict(recorded)

    counts = Counter[str]()
    found = []
    for job in filter(has_own_times, jobs):
        with faults.contained(job):
            counts.update({_name(job), _name_with_start(job), _name_in_2_0(job)})

            # A release that sets another start date keeps its own times.
            name = _name(job) if any(map(_starts_with_process, _parts(job.trigger))) else _name_with_start(job)
            found.append((job, name if name in times else _name_in_2_0(job)))

    for job, name in found:
        if name not in times or counts[name] > 1:  # jobs that look alike would all get the time of one
            continue

        with faults.contained(job):
            run = datetime.fromtimestamp(times[name], job.next_run_time.tzinfo)
            if following := follow(job.trigger, run, last_run):
                job.modify(next_run_time=following)


def follow(trigger: BaseTrigger, run: datetime | None, last_run: datetime) -> datetime | None:
    """Step from `run` to the trigger's first run after `last_run`. Return None if it has none."""
    while run is not None and run.timestamp() <= last_run.timestamp():  # APScheduler also accepts naive times
        run = trigger.get_next_fire_time(run, last_run + timedelta(microseconds=1))
    return run


def _parts(trigger: BaseTrigger) -> Iterator[Any]:
    """Yield the trigger, and all those that it combines."""
    yield trigger
    if isinstance(trigger, AndTrigger | OrTrigger):
        for part in getattr(trigger, "triggers", ()):
            yield from _parts(part)


def _starts_with_process(trigger: Any) -> bool:
    """Return whether an interval counts from a moment at which this process was running, as by default."""
    if isinstance(trigger, _CALENDAR_INTERVAL):
        first_day = datetime.fromtimestamp(_PROGRAM_START, trigger.timezone).date()
        return bool(first_day <= trigger.start_date <= datetime.now(trigger.timezone).date())
    if not isinstance(trigger, IntervalTrigger):
        return False

    start, interval = trigger.start_date, trigger.interval
    if start is None or start.timestamp() < _PROGRAM_START:
        return False

    # The default is one interval after the trigger's creation: in elapsed time, or in older releases on the wall clock.
    origins = start.timestamp(), start.timestamp() - interval.total_seconds(), (start - interval).timestamp()
    return any(_PROGRAM_START <= origin <= time.time() for origin in origins)


def _name(job: Job) -> str:
    """Return a name that changes with the job's schedule, except with its start dates."""
    schedule = str(job.trigger)
    for part in _parts(job.trigger):
        if isinstance(part, _CALENDAR_INTERVAL):  # the only class whose text includes that date
            schedule = schedule.replace(f"start_date='{part.start_date}'", "")
    return _digest((job.name, _id_or_arguments(job), schedule), size=6)


def _name_with_start(job: Job) -> str:
    starts = [_start(part) for part in _parts(job.trigger)]
    return f"{_name(job)}/{_digest(starts if len(starts) > 1 else starts[0], size=4)}"


def _name_in_2_0(job: Job) -> str:
    """Return the name in a record of coord 2.0. It differs for a combined trigger, whose parts it disregards."""
    name = _digest((job.name, _id_or_arguments(job), str(job.trigger)), size=6)
    return f"{name}/{_digest(_start(job.trigger), size=4)}"


def _start(trigger: BaseTrigger) -> object:
    start = getattr(trigger, "start_date", None)
    return start.timestamp() if isinstance(start, datetime) else start


def _digest(facts: object, size: int) -> str:
    return blake2b(repr(facts).encode(), digest_size=size).hexdigest()


def _id_or_arguments(job: Job) -> str:
    """Return the job's ID or, if that is random, its arguments. Objects count by type, as a `repr` may run a query."""
    if not _DEFAULT_ID.fullmatch(job.id):
        return str(job.id)
    try:
        return json.dumps([job.args, job.kwargs], default=lambda value: type(value).__name__, skipkeys=True)
    except ValueError, RuntimeError:  # a list contains itself, or a running job is changing a dictionary
        return ""
