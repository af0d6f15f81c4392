"""The public queue class."""

from __future__ import annotations

import json
import time
from collections.abc import AsyncIterator, Callable
from datetime import datetime
from functools import partial
from typing import Final

from coord._core.callables import async_check_callback
from coord._core.coroutines import async_as_coroutine, run_async
from coord._core.durations import Duration, Timeout, seconds, timeout_seconds, ttl_seconds
from coord._core.model import DEFAULT
from coord._core.validation import check_int
from coord.errors import QueueEmpty, QueueFull, UsageError, WaitTimeout
from coord.recipes._base.client import Named, PerBackend, RecipeClient, client_deadline
from coord.recipes._base.keys import quoted
from coord.recipes._base.owner import describe_caller
from coord.recipes._base.retry import retry_forever
from coord.recipes._base.waiting import AcquireOptions, wait_limit, wait_on
from coord.recipes.queue.admin import ActiveJob, DeadJob, list_active, list_dead, purge_jobs, remove_dead
from coord.recipes.queue.consumer import Consumer
from coord.recipes.queue.delivery import AsyncDelivery
from coord.recipes.queue.depth import QueueDepth, read_depth, wait_for_depth
from coord.recipes.queue.gate import CLOSED, OPEN, PAUSED, QueueGate
from coord.recipes.queue.head import QueueHead
from coord.recipes.queue.job import AsyncJob
from coord.recipes.queue.producer import NewJob, Producer
from coord.recipes.queue.requeue import Requeuer
from coord.recipes.queue.storage import DEFAULT_PRIORITY, Content, QueueKeys, encode_item


class AsyncQueue(Named, AsyncDelivery[AsyncJob]):
    """A durable job queue: ``async with queue.take() as job: process(job.item)``.

    Each job is enqueued once and processed at least once, by one consumer at a time. A job is redelivered unless its
    consumer acknowledges it, which leaving the block does. Threads and tasks can share one queue object.

    Args:
        name: The name of the queue.
        maxsize: Maximum number of queued jobs; `put` blocks while the queue is full. 0 or less means no limit.
        visibility_timeout: How long a consumer may hold a job without calling ``job.extend()``. None means no limit.
        max_attempts: The number of deliveries after which a job is marked as dead. None means no limit.
        dedup_window: How long the `dedup_key` of a job is remembered.
        gate: Deliver no jobs until this condition holds or `resume` is called. All consumers must use the same gate.
        ttl: How long it takes to redeliver the jobs of a consumer that has died. Processing a job may take longer than
            this.
        on_lost: Called with a job that this consumer has lost.

    Raises:
        UsageError: If an argument is invalid, or if the gate waits for more jobs than `maxsize` allows.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     mail = client.queue("mail")
        ...     _ = await mail.put({"to": "alice"})
        ...     async with mail.take() as job:
        ...         job.item
        {'to': 'alice'}
    """

    _what = "queue"

    def __init__(
        self,
        client: RecipeClient,
        name: str,
        *,
        maxsize: int = 0,
        visibility_timeout: Duration | None = None,
        max_attempts: int | None = None,
        dedup_window: Duration = 300,
        gate: QueueGate | None = None,
        ttl: Duration = 10,
        on_lost: Callable[[AsyncJob], object] | None = None,
    ) -> None:
        super().__init__(client, name)
        self._ttl = ttl_seconds(ttl)
        maxsize = max(0, check_int(maxsize, "maxsize"))
        self.maxsize: Final = maxsize
        self._visibility = None if visibility_timeout is None else seconds(visibility_timeout, "visibility_timeout")
        if self._visibility == 0:
            raise UsageError("visibility_timeout must be greater than 0, or None for no limit")
        if max_attempts is not None:
            check_int(max_attempts, "max_attempts", minimum=1)
        if gate is not None and not isinstance(gate, QueueGate):
            raise UsageError(f"gate must be a QueueGate, got {type(gate).__name__}")
        if gate is not None and gate.task is None and 0 < maxsize < (gate.count or 0):
            raise UsageError(f"the gate would never open: it waits for {gate.count} jobs, but maxsize is {maxsize}")
        async_check_callback(on_lost)
        self._on_lost = on_lost
        window = seconds(dedup_window, "dedup_window")
        self._keys = keys = QueueKeys(name)
        self._head = head = QueueHead(keys, gate)
        self._requeuer = requeuer = Requeuer(head, max_attempts, time.time)
        self._consumer = PerBackend(client, lambda backend: Consumer(backend, head, requeuer))
        self._producer = PerBackend(client, lambda backend: Producer(backend, keys, time.time, maxsize, window))

    async def put(
        self,
        item: object,
        *,
        priority: int = DEFAULT_PRIORITY,
        delay: Duration | datetime = 0,
        dedup_key: str | None = None,
        task: str | None = None,
        timeout: Timeout = DEFAULT,
    ) -> str:
        """Enqueue an item and return its job ID.

        Args:
            item: A str, bytes, or any JSON-serializable value.
            priority: From 0 (delivered first) to 255 (delivered last).
            delay: Do not deliver the job before this duration has passed, or before this timezone-aware datetime.
            dedup_key: If a job was enqueued with the same key within `dedup_window`, return its ID instead of enqueuing
                a new one.
            task: A name for the job that a `QueueGate` can wait for.
            timeout: How long to wait; 0 does not wait for free space. The default is no limit for a bounded queue, and
                the client's timeout otherwise.

        Raises:
            QueueFull: If no space became available in time.
            CallTimeout: If the server is unreachable. The job was not enqueued.
            OutcomeUnknown: If the response was lost. The job may have been enqueued.
            UsageError: If an argument is invalid.
        """
        job = self._new_job(item, priority, delay, dedup_key, task)
        return await self._put(job, timeout)

    async def join(self, timeout: Duration | None = None) -> None:
        """Wait until all jobs, from any producer, have been acknowledged or are dead.

        Raises:
            WaitTimeout: If unfinished jobs remain after `timeout`.
            CallTimeout: If the server is unreachable.
        """
        await run_async(wait_on(self, timeout, partial(wait_for_depth, self._keys, lambda depth: depth.total)))

    __contains__ = None  # otherwise `in` would iterate and consume jobs

    async def __aiter__(self) -> AsyncIterator[AsyncJob]:
        """Yield jobs forever, continuing through server outages. Acknowledge each one with ``with job:``."""

        @async_as_coroutine
        async def take() -> AsyncJob:
            return await self._take(None)

        while True:
            yield await run_async(retry_forever(self._client._backend, repr(self), take, ttl=self._ttl))

    async def qsize(self) -> int:
        """Return the number of ready and delayed jobs."""
        return (await self.depth()).queued

    async def empty(self) -> bool:
        """Return whether `qsize` is 0."""
        return not await self.qsize()

    async def full(self) -> bool:
        """Return whether `qsize` has reached `maxsize`."""
        return self.maxsize > 0 and await self.qsize() >= self.maxsize

    async def depth(self, *, timeout: Timeout = DEFAULT) -> QueueDepth:
        """Return the number of jobs in each state.

        Raises:
            CallTimeout: If the server is unreachable.
        """
        return (await run_async(read_depth(self._keys, self._retrier(timeout))))[0]

    async def pause(self, *, auto_resume: bool = False, timeout: Timeout = DEFAULT) -> None:
        """Stop delivering jobs to all consumers. Producers and jobs in progress are not affected.

        Args:
            auto_resume: Resume as soon as the consumers' `gate` condition holds, which may be immediately.
            timeout: How long to wait for the server.

        Raises:
            CallTimeout: If the server is unreachable. The queue may have been paused.
        """
        await run_async(self._retrier(timeout).overwrite(self._keys.gate, CLOSED if auto_resume else PAUSED))

    async def resume(self, *, timeout: Timeout = DEFAULT) -> None:
        """Resume delivery after `pause`, or open the gate regardless of its condition.

        Raises:
            CallTimeout: If the server is unreachable. The queue may have been resumed.
        """
        await run_async(self._retrier(timeout).overwrite(self._keys.gate, OPEN))

    async def is_paused(self, *, timeout: Timeout = DEFAULT) -> bool:
        """Return whether delivery is stopped by `pause` or by a closed gate.

        Raises:
            CallTimeout: If the server is unreachable.
        """
        page = await run_async(self._head.read(self._retrier(timeout)))
        return not (page.gate_open or page.gate_can_open)

    async def in_progress(self, *, timeout: Timeout = DEFAULT) -> list[ActiveJob]:
        """Return the jobs that consumers are processing, in the order in which they were taken.

        Raises:
            CallTimeout: If the server is unreachable.
        """
        return await run_async(list_active(self._keys, self._retrier(timeout)))

    async def purge(self, *, dead: bool = False, timeout: Timeout = DEFAULT) -> int:
        """Delete the ready and delayed jobs, or the dead jobs if ``dead=True``, and return how many were deleted.

        Jobs that have been taken are kept, even if their consumer has died.

        Raises:
            CallTimeout: If the timeout expires. Some jobs may have been deleted.
        """
        prefixes = (self._keys.dead,) if dead else (self._keys.delayed, self._keys.ready)
        return await run_async(purge_jobs(self._keys, prefixes, self._retrier(timeout)))

    async def dead(self, *, timeout: Timeout = DEFAULT) -> list[DeadJob]:
        """Return the jobs that have exhausted their attempts, in queue order.

        Raises:
            CallTimeout: If the server is unreachable.
        """
        return await run_async(list_dead(self._keys, self._retrier(timeout)))

    async def revive(self, job_id: str, *, timeout: Timeout = DEFAULT) -> bool:
        """Requeue a dead job and reset its attempt count. Return False if there is no such dead job.

        Raises:
            CallTimeout, OutcomeUnknown: If the server is unreachable.
        """
        return await run_async(remove_dead(self._requeuer, job_id, self._retrier(timeout), revive=True))

    async def discard(self, job_id: str, *, timeout: Timeout = DEFAULT) -> bool:
        """Delete a dead job. Return False if there is no such dead job.

        Raises:
            CallTimeout, OutcomeUnknown: If the server is unreachable.
        """
        return await run_async(remove_dead(self._requeuer, job_id, self._retrier(timeout), revive=False))

    def _new_job(
        self, item: object, priority: int, delay: Duration | datetime, dedup_key: str | None, task: str | None
    ) -> NewJob:
        value, kind = encode_item(item)
        metadata = json.loads(describe_caller(self._client)) | {"type": kind, "key": dedup_key, "named": task}
        return NewJob(
            Content(value, {name: field for name, field in metadata.items() if field is not None}),
            check_int(priority, "priority", minimum=0, maximum=255),
            _due_time(delay),
            None if dedup_key is None else quoted("dedup_key", dedup_key),
            None if task is None else self._keys.task_key(task),
        )

    async def _put(self, job: NewJob, timeout: Timeout) -> str:
        if not self.maxsize:
            deadline = client_deadline(self._client, DEFAULT if timeout == 0 else timeout)
            return await run_async(self._producer().put(job, AcquireOptions(self._ttl, deadline)))
        limit = wait_limit(self._client._backend, timeout_seconds(timeout, None))  # rejects a negative timeout
        put = self._producer().put(job, AcquireOptions(self._ttl, *limit))
        return await run_async(limit.run(self._client._backend, put, self._error(QueueFull, "is full")))

    async def _take(self, timeout: Duration | None) -> AsyncJob:
        make_job = partial(AsyncJob, visibility_timeout=self._visibility, on_lost=self._on_lost)
        limit = wait_limit(self._client._backend, timeout_seconds(timeout, None))  # rejects a negative timeout
        take = self._consumer().take(AcquireOptions(self._ttl, *limit), make_job)
        job = await run_async(limit.run(self._client._backend, take, self._error(QueueEmpty, "has no job available")))
        job.extend()
        return job

    def _error(self, kind: type[WaitTimeout], text: str) -> Callable[[], WaitTimeout]:
        return partial(kind, f"queue {self.name!r} {text}", name=self.name)


def _due_time(delay: Duration | datetime) -> float | None:
    """Return the Unix time at which a job is due; None if it is not delayed."""
    if not isinstance(delay, datetime):
        return time.time() + length if (length := seconds(delay, "delay")) else None
    if delay.utcoffset() is None:
        raise UsageError(f"delay must be a duration or a timezone-aware datetime, got {delay!r}")
    return delay.timestamp()
