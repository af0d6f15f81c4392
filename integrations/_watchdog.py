"""Notices that an APScheduler scheduler no longer starts its jobs, so that its process can stop leading.

The leader wakes its scheduler regularly, and each wakeup should lead to a *round*, in which the scheduler starts what
is due. Whether its thread has died, its event loop has stopped or a job store fails, no round succeeds any more.
If an executor has refused a job, rounds do not count until one has been accepted again.

The time alone is not enough. A job can block the event loop, or run in the scheduler's own thread, and a successor
would then start its next run while this one is still at work.
"""

from __future__ import annotations

import time

from apscheduler.events import EVENT_JOB_MAX_INSTANCES, EVENT_JOB_SUBMITTED
from apscheduler.job import Job
from apscheduler.schedulers.base import STATE_RUNNING, BaseScheduler


class Watchdog:
    """Measures for how long a scheduler has owed a successful round."""

    def __init__(self, scheduler: BaseScheduler, seconds: float) -> None:
        self._scheduler = scheduler
        self._seconds = seconds
        self._woken_at: float | None = None  # the first wakeup since the last successful round
        self._owes_job = False
        self.is_starting_jobs = False
        scheduler.add_listener(self._job_accepted, EVENT_JOB_SUBMITTED | EVENT_JOB_MAX_INSTANCES)

    def wake(self) -> None:
        """Ask the scheduler for a round."""
        if not self._scheduler.running:
            return

        if self._woken_at is None:
            self._woken_at = time.monotonic()
        self._scheduler.wakeup()

    def round_succeeded(self) -> None:
        """Note that the scheduler works, unless its executors do not."""
        if not self._owes_job:
            self._woken_at = None

    def reset(self) -> None:
        """Note that the scheduler owes nothing, because it does not lead."""
        self._owes_job = False
        self._woken_at = None

    def expect(self, jobs: list[Job]) -> None:
        """Note that the scheduler is about to start these jobs. No event reports that an executor refuses one."""
        self.is_starting_jobs = bool(jobs)
        if any(job.executor in self._scheduler._executors for job in jobs):  # it removes the others
            self._owes_job = True

    def _job_accepted(self, _event: object) -> None:
        self._owes_job = False

    def is_stalled(self) -> bool:
        """Return whether a round is overdue, although no job is running."""
        woken_at = self._woken_at  # read once: the scheduler's thread clears it
        if woken_at is None or self._scheduler.state != STATE_RUNNING:
            return False
        return time.monotonic() - woken_at > self._seconds and not self._runs_jobs()

    def _runs_jobs(self) -> bool:
        # Private, but the public events do not tell which runs have ended. An executor that runs a job in the
        # scheduler's thread does not count it.
        executors = list(self._scheduler._executors.values())
        return self.is_starting_jobs or any(any(executor._instances.copy().values()) for executor in executors)
