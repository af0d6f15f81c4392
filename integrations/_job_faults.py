"""Keeps a fault of one APScheduler job from stopping the others. A user's own trigger may raise anything."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from apscheduler.job import Job
from apscheduler.jobstores.base import JobLookupError

logger = logging.getLogger("coord.apscheduler")


class JobFaults:
    """The jobs for which one step fails. The step is repeated often, so a job is logged only when it begins to fail.

    Args:
        consequence: What a failure means for the job, as the end of a sentence that begins with its name.
    """

    def __init__(self, consequence: str) -> None:
        self._consequence = consequence
        self._failing: set[str] = set()

    @contextmanager
    def contained(self, job: Job) -> Iterator[None]:
        """Log an exception of the block instead of raising it."""
        try:
            yield
        except JobLookupError:
            pass  # removed by another thread
        except Exception:
            if job.id not in self._failing:
                logger.exception("Job %s (id %s) %s", job.name, job.id, self._consequence)
            self._failing.add(job.id)
        else:
            self._failing.discard(job.id)
