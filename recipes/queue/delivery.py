"""Delivers jobs to their consumer. Threads and asyncio tasks differ here, so both versions are handwritten.

`take` returns the job itself. `get` returns only the item, so the job is kept for the calling thread or task until it
calls `task_done`. If that thread or task exits first, the job is dropped, which requeues it.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager
from typing import Any, Generic, TypeVar

from coord._core.durations import Duration

J = TypeVar("J")
A = TypeVar("A", bound=AbstractAsyncContextManager[Any])


class Received(list[J]):
    """The unsettled jobs that one thread or task has received from `get`, oldest first.

    `task_done` does not specify a job. While several jobs are outstanding, its calls are therefore only counted, so
    that a crash in the middle of a batch loses none of the jobs.

    Attributes:
        done: The number of calls to `task_done`.
    """

    done = 0

    def drain(self) -> list[J]:
        """Remove and return all jobs."""
        jobs, self[:], self.done = list(self), [], 0
        return jobs


class Delivery(Generic[J]):
    """Base class of the blocking queue."""

    _take: Callable[[Duration | None], J]

    def __init__(self) -> None:
        self._local = threading.local()

    def take(self, *, timeout: Duration | None = None) -> J:
        """Take the next job, waiting if necessary: ``with queue.take() as job: ...``.

        Args:
            timeout: How long to wait. None waits forever, and 0 does not wait.

        Raises:
            QueueEmpty: If no job became available in time.
            CallTimeout: If the server is unreachable.
        """
        return self._take(timeout)

    def _unfinished(self) -> Received[J]:
        """Return the jobs that the current thread has received from `get`, oldest first."""
        jobs: Received[J] = vars(self._local).setdefault("jobs", Received())
        return jobs


class AsyncDelivery(Generic[A]):
    """Base class of the asyncio queue."""

    _take: Callable[[Duration | None], Coroutine[Any, Any, A]]

    def __init__(self) -> None:
        self._by_task: dict[object, Received[A]] = {}

    def take(self, *, timeout: Duration | None = None) -> PendingJob[A]:
        """Take the next job, waiting if necessary: ``async with queue.take() as job: ...`` or ``await queue.take()``.

        Args:
            timeout: How long to wait. None waits forever, and 0 does not wait.

        Raises:
            QueueEmpty: If no job became available in time.
            CallTimeout: If the server is unreachable.
        """
        return PendingJob(lambda: self._take(timeout))

    def _unfinished(self) -> Received[A]:
        """Return the jobs that the current task has received from `get`, oldest first."""
        task = asyncio.current_task()
        if task is not None and task not in self._by_task:
            task.add_done_callback(lambda done: self._by_task.pop(done).clear())
        return self._by_task.setdefault(task, Received())


class PendingJob(Generic[A]):
    """The result of `take` in asyncio. Await it, or use it in ``async with``."""

    def __init__(self, take: Callable[[], Coroutine[Any, Any, A]]) -> None:
        self._take = take
        self._entered: list[A] = []

    def __await__(self) -> Generator[Any, None, A]:
        return self._take().__await__()

    async def __aenter__(self) -> A:
        job = await self
        await job.__aenter__()
        self._entered.append(job)
        return job

    async def __aexit__(self, *exc_info: Any) -> None:
        await self._entered.pop().__aexit__(*exc_info)
