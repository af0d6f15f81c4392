"""Refuses changes to the jobs that a running APScheduler scheduler keeps in memory, which no other process would see.

The leader refuses them too. Its successor would undo the change, and the mistake should show with a single process.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any

from apscheduler.job import Job
from apscheduler.jobstores.memory import MemoryJobStore
from apscheduler.schedulers.base import STATE_RUNNING, STATE_STOPPED, BaseScheduler

from coord.errors import UsageError


def memory_stores(scheduler: BaseScheduler) -> dict[str, MemoryJobStore]:
    """Return the job stores that are not shared with other processes, by their aliases."""
    stores = dict(scheduler._jobstores)  # APScheduler has no public list of them
    return {alias: store for alias, store in stores.items() if isinstance(store, MemoryJobStore)}


class FixedJobs:
    """Guards the methods of a scheduler through which all changes pass, also those of its jobs' own methods."""

    def __init__(self, scheduler: BaseScheduler) -> None:
        self._scheduler = scheduler
        self._has_run = False  # a scheduler that is started paused is still being set up
        self._thread = threading.local()  # not a context variable, which the tasks of jobs would inherit

    def install(self) -> None:
        """Begin to refuse changes."""
        self._guard("_real_add_job", self._adds_to_memory)  # private, but `add_job` has many positional parameters
        self._guard("import_jobs", self._imports_to_memory)
        self._guard("modify_job", self._has_job_in_memory)
        self._guard("remove_job", self._has_job_in_memory)
        self._guard("remove_all_jobs", self._has_jobs_in_memory)
        self._guard("remove_jobstore", self._removes_jobs_in_memory)

    def note_state(self) -> None:
        """Follow the scheduler's start and shutdown."""
        if self._scheduler.state in (STATE_RUNNING, STATE_STOPPED):
            self._has_run = self._scheduler.state == STATE_RUNNING

    @contextmanager
    def own_changes(self) -> Iterator[None]:
        """Allow this thread's changes, such as the removal of a job that has run for the last time."""
        was_allowed = getattr(self._thread, "is_allowed", False)
        self._thread.is_allowed = True
        try:
            yield
        finally:
            self._thread.is_allowed = was_allowed

    def _guard(self, name: str, changes_memory: Callable[..., bool]) -> None:
        """Replace a method with one that raises if `changes_memory`, which gets the same arguments, returns True."""
        method = getattr(self._scheduler, name, None)
        if method is None:  # `import_jobs` is new in APScheduler 3.11
            return

        @wraps(method)
        def guarded(*args: Any, **kwargs: Any) -> Any:
            is_fixed = self._has_run and self._scheduler.running and not getattr(self._thread, "is_allowed", False)
            if is_fixed and changes_memory(*args, **kwargs):
                raise UsageError(
                    "jobs in memory cannot be added, changed or removed after start(), because the other processes "
                    "would not see that. Do it before start(), or give the schedulers a shared job store, such as "
                    "SQLAlchemyJobStore. If every process makes the same change, pass same_changes=True to lead()"
                )
            return method(*args, **kwargs)

        setattr(self._scheduler, name, guarded)

    # The parameters of these methods are named as in APScheduler, because callers may use keywords.

    def _adds_to_memory(self, _job: Job, jobstore_alias: str, _replace_existing: bool) -> bool:
        return jobstore_alias in memory_stores(self._scheduler)

    def _imports_to_memory(self, _file: object = None, jobstore: str = "default", **_others: object) -> bool:
        return jobstore in memory_stores(self._scheduler)

    def _has_job_in_memory(self, job_id: str, jobstore: str | None = None, **_changes: object) -> bool:
        return any(store.lookup_job(job_id) for store in self._chosen_stores(jobstore))

    def _has_jobs_in_memory(self, jobstore: str | None = None) -> bool:
        return any(store.get_all_jobs() for store in self._chosen_stores(jobstore))

    def _removes_jobs_in_memory(self, alias: str, *_args: object, **_kwargs: object) -> bool:
        return self._has_jobs_in_memory(alias)

    def _chosen_stores(self, jobstore: str | None) -> list[MemoryJobStore]:
        return [store for alias, store in memory_stores(self._scheduler).items() if jobstore in (None, alias)]
