"""The times of APScheduler's jobs that each process chooses for itself: those of intervals, and those with jitter.

A leader records when these jobs are next due, and its successor continues with these times instead of its own.
"""

from __future__ import annotations

import json
import logging
import re
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from hashlib import blake2b
from itertools import islice
from typing import Final

from apscheduler.job import Job
from apscheduler.jobstores.base import JobLookupError
from apscheduler.triggers.interval import IntervalTrigger

MAX_JOBS: Final = 200
"""For how many jobs the next run is recorded. The record is written with every run, so it must stay small."""

_DEFAULT_ID: Final = re.compile(r"[0-9a-f]{32}")

_now = logging.makeLogRecord({})
_PROGRAM_START: Final = _now.created - _now.relativeCreated / 1000
"""When `logging` was imported. That precedes every trigger, even one that is older than this module or than a fork."""


def has_jitter(job: Job) -> bool:
    """Return whether the job's trigger adds a random delay."""
    return bool(getattr(job.trigger, "jitter", None))


def has_own_times(job: Job) -> bool:
    """Return whether two processes may disagree about when this job is due. A paused job is never due."""
    return job.next_run_time is not None and (isinstance(job.trigger, IntervalTrigger) or has_jitter(job))


def next_runs(jobs: Iterable[Job]) -> dict[str, float]:
    """Return the next run of the first jobs that have their own times, by a name that all processes agree on."""
    first = islice(filter(has_own_times, jobs), MAX_JOBS)
    return {_name_with_start(job): job.next_run_time.timestamp() for job in first}


def adopt(recorded: Mapping[str, float], jobs: Iterable[Job], last_run: datetime) -> None:
    """Move each job to the first run after `last_run` that follows from its recorded time."""
    jobs = list(filter(has_own_times, jobs))
    counts = Counter(name for job in jobs for name in (_name(job), _name_with_start(job)))
    times = {name.partition("/")[0]: run for name, run in recorded.items()} | dict(recorded)

    for job in jobs:
        # A release that sets another start date keeps its own times.
        name = _name(job) if _starts_with_process(job) else _name_with_start(job)
        if name not in times or counts[name] > 1:  # jobs that look alike would all get the time of one
            continue

        run = datetime.fromtimestamp(times[name], job.trigger.timezone)
        while run is not None and run <= last_run:
            run = job.trigger.get_next_fire_time(run, last_run + timedelta(microseconds=1))

        if run is not None:
            with suppress(JobLookupError):  # removed by another thread
                job.modify(next_run_time=run)


def _starts_with_process(job: Job) -> bool:
    """Return whether the job's interval counts from a moment at which this process was running, as by default."""
    if not isinstance(job.trigger, IntervalTrigger):
        return False

    start, interval = job.trigger.start_date, job.trigger.interval
    if start is None or start.timestamp() < _PROGRAM_START:
        return False

    # The default is one interval after the trigger's creation: in elapsed time, or in older releases on the wall clock.
    origins = start.timestamp(), start.timestamp() - interval.total_seconds(), (start - interval).timestamp()
    return any(_PROGRAM_START <= origin <= time.time() for origin in origins)


def _name(job: Job) -> str:
    """Return a name that changes with the job's schedule, except with its start date."""
    return _digest((job.name, _id_or_arguments(job), str(job.trigger)), size=6)


def _name_with_start(job: Job) -> str:
    start = getattr(job.trigger, "start_date", None)
    return f"{_name(job)}/{_digest(start and start.timestamp(), size=4)}"


def _digest(facts: object, size: int) -> str:
    return blake2b(repr(facts).encode(), digest_size=size).hexdigest()


def _id_or_arguments(job: Job) -> str:
    """Return the job's ID or, if that is random, its arguments. Objects count by type, as a `repr` may run a query."""
    if not _DEFAULT_ID.fullmatch(job.id):
        return str(job.id)
    try:
        return json.dumps([job.args, job.kwargs], default=lambda value: type(value).__name__, skipkeys=True)
    except (ValueError, RuntimeError):  # a list contains itself, or a running job is changing a dictionary
        return ""
