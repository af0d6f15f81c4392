"""Schedulers of APScheduler that each stand for a process, and a job that appends its argument to `ran`."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from datetime import datetime, timedelta
from typing import Any

import pytest
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.triggers.base import BaseTrigger

import coord
from coord.integrations.apscheduler import lead
from tests.support.waiting import until

ran: list[str] = []


type NewScheduler = Callable[..., Any]


def record(name: str) -> None:
    ran.append(name)


def unchecked(scheduler: Any) -> AbstractContextManager[None]:
    """Let the test change one running scheduler's jobs. Unlike with `same_changes`, coord's own are still checked."""
    fixed_jobs = getattr(scheduler._process_jobs.__self__, "_fixed_jobs", None)
    return fixed_jobs.own_changes() if fixed_jobs else nullcontext()


def add_late(scheduler: Any, *args: Any, **options: Any) -> Any:
    """Add a job to the memory of a running scheduler, to observe what it does."""
    with unchecked(scheduler):
        return scheduler.add_job(*args, **options)


def shut_down(scheduler: Any) -> None:
    scheduler.get_jobs()  # waits for its thread, which fails if it removes a finished job after the shutdown
    scheduler.shutdown()


@pytest.fixture(autouse=True)
def election() -> Iterator[coord.Election]:
    ran.clear()
    with coord.connect("memory://") as client, coord.use_as_default(client):
        yield client.election("jobs")


@pytest.fixture
def new_scheduler(election: coord.Election) -> Iterator[NewScheduler]:
    schedulers = []

    def make(**options: Any) -> Any:
        schedulers.append(BackgroundScheduler(timezone="UTC", job_defaults={"misfire_grace_time": 3600}, **options))
        return schedulers[-1]

    yield make
    for scheduler in schedulers:
        if scheduler.running:
            shut_down(scheduler)


class Daily(BaseTrigger):
    """A custom trigger that disregards the current time."""

    def __init__(self, start: datetime) -> None:
        self.start = start

    def get_next_fire_time(self, previous_fire_time: datetime | None, now: datetime) -> Any:
        return self.start if previous_fire_time is None else previous_fire_time + timedelta(days=1)


def start_two(new_scheduler: NewScheduler, add_jobs: Callable[[Any], object] = id) -> tuple[Any, Any]:
    """Return a leader and a standby, to each of which `add_jobs` has added its jobs before the start."""
    election = coord.election("jobs")
    schedulers = []
    for count in (1, 2):
        schedulers.append(new_scheduler())
        add_jobs(schedulers[-1])
        lead(schedulers[-1], "jobs").start()
        until(lambda count=count: len(election.candidates()) == count, "it has joined")
    return schedulers[0], schedulers[1]


def next_runs(scheduler: Any) -> dict[Any, datetime]:
    return {job.args: job.next_run_time for job in scheduler.get_jobs()}
