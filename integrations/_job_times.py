"""The times of APScheduler's jobs that each process chooses for itself: those of intervals, and those with jitter.

A leader records when these jobs are next due, and its successor continues with these times instead of its own.
"""

from __future__ import annotations

import json
import re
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


def has_jitter(job: Job) -> bool:
    """Return whether the job's trigger adds a random delay."""
    return bool(getattr(job.trigger, "jitter", None))


def has_own_times(job: Job) -> bool:
    """Return whether two processes may disagree about when this job is due. A paused job is never due."""
    return job.next_run_time is not None and (isinstance(job.trigger, IntervalTrigger) or has_jitter(job))


def next_runs(jobs: Iterable[Job]) -> dict[str, float]:
    """Return the next run of the first jobs that have their own times, by a name that all processes agree on."""
    return {_name(job): job.next_run_time.timestamp() for job in islice(filter(has_own_times, jobs), MAX_JOBS)}


def adopt(recorded: Mapping[str, float], jobs: Iterable[Job], last_run: datetime) -> None:
    """Move each job to the first run after `last_run` that follows from its recorded time."""
    named = [(_name(job), job) for job in jobs if has_own_times(job)]
    counts = Counter(name for name, _ in named)

    for name, job in named:
        if name not in recorded or counts[name] > 1:  # jobs that look alike would all get the time of one
            continue

        run = datetime.fromtimestamp(recorded[name], job.trigger.timezone)
        while run is not None and run <= last_run:
            run = job.trigger.get_next_fire_time(run, last_run + timedelta(microseconds=1))

        if run is not None:
            with suppress(JobLookupError):  # removed by another thread
                job.modify(next_run_time=run)


def _name(job: Job) -> str:
    """Return a name that changes with the job's schedule, so that a release with a new schedule keeps its own times."""
    # An interval starts by default at the moment at which its process has added it, to the microsecond.
    start = getattr(job.trigger, "start_date", None)
    fixed_start = start.timestamp() if start is not None and not start.microsecond else None

    facts = (job.name, _id_or_arguments(job), str(job.trigger), fixed_start)
    return blake2b(repr(facts).encode(), digest_size=8).hexdigest()


def _id_or_arguments(job: Job) -> str:
    """Return the job's ID or, if that is random, its arguments. Objects count by type, as a `repr` may run a query."""
    if not _DEFAULT_ID.fullmatch(job.id):
        return str(job.id)
    try:
        return json.dumps([job.args, job.kwargs], default=lambda value: type(value).__name__, skipkeys=True)
    except (ValueError, RuntimeError):  # a list contains itself, or a running job is changing a dictionary
        return ""
