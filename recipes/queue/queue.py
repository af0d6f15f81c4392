"""Queues of jobs for the processes of many machines.

A job is put once, and done at least once. One consumer has it at a time. It leaves the queue when that consumer
acknowledges it; if the consumer dies or gives it back, it returns to its old place and another consumer takes it.

All kinds of queues store jobs in the same way below ``coord/queues/<name>/``, so a plain queue may take what was put
with a priority or a delay. `coord.recipes.queue.storage` describes the keys and how the first job is found,
`coord.recipes.queue.operations` how jobs are put, taken and completed. This module has the classes that users see.
"""

from __future__ import annotations

import json
import time
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Generator
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, ClassVar

from coord._core.backend import Backend
from coord._core.callables import async_check_callback
from coord._core.coroutines import async_as_coroutine, run_async
from coord._core.durations import Duration, Timeout, seconds, ttl_seconds
from coord._core.keys import to_bytes
from coord._core.model import DEFAULT, Default, LeaseState
from coord.errors import CoordError, JobLost, LeaseLost, QueueEmpty, UsageError
from coord.ops import Attribute, Compare, Delete, Get, Op, Put, Relation, Txn
from coord.recipes._base.client import RecipeClient, call_deadline, client_deadline
from coord.recipes._base.failures import SHUTDOWN
from coord.recipes._base.guard import AsyncGuard, GuardBase, notify_loss
from coord.recipes._base.owner import describe_caller
from coord.recipes._base.retry import Retrier, retry_forever
from coord.recipes._base.wait_queue import AcquireOptions
from coord.recipes.queue.operations import (
    DEDUP_SECONDS,
    ClaimedJob,
    Consumer,
    JobCompletion,
    NewJob,
    Producer,
    delete_job_ops,
)
from coord.recipes.queue.storage import (
    DEFAULT_PRIORITY,
    GATE_CLOSED,
    GATE_OPEN,
    LOWEST_PRIORITY,
    Content,
    GateCondition,
    GatedQueueHead,
    QueueEntry,
    QueueHead,
    QueueKeys,
    all_of,
    parse_content,
    parse_entry,
)

if TYPE_CHECKING:
    from coord.recipes._blocking.queue.queue import Job


# --- Jobs


class JobBase(GuardBase):
    """Shared by the blocking and asyncio jobs, which define the attributes."""

    __slots__ = ()

    _kind: ClassVar[str] = "Job"
    _loss_type: ClassVar[type[LeaseLost]] = JobLost
    # The usual cause is a loop over a queue without `with job:`. It does each job, and then gets it again.
    _why_dropped: ClassVar[str] = "it was neither acknowledged nor given back: use `with job:`"

    _completion: JobCompletion

    @property
    def value(self) -> bytes:
        """What was put."""
        return self._completion.claimed.content.value

    @property
    def text(self) -> str:
        """What was put, as text.

        Raises:
            UnicodeDecodeError: If it is not UTF-8.
        """
        return self.value.decode()

    @property
    def id(self) -> str:
        """The job's id, which `put` returned."""
        return self._completion.claimed.entry.job

    @property
    def tries(self) -> int:
        """How often the job was taken, including this time."""
        return self._completion.claimed.entry.tries

    @property
    def priority(self) -> int:
        """The job's priority, from 0 (first) to 255 (last)."""
        return self._completion.claimed.entry.priority

    @property
    def put_at(self) -> float:
        """When the job was put, in seconds of its producer's wall clock; 0 if unknown. For people only."""
        return self._completion.claimed.content.put_at

    @property
    def producer(self) -> str:
        """Thread or task, process and machine that put the job."""
        metadata = self._completion.claimed.content.metadata
        return f"{metadata.get('task') or 'pid'} {metadata.get('pid', 0)} on {metadata.get('host', '?')}"

    @property
    def state(self) -> LeaseState:
        """HELD, UNSURE (a lease renewal is overdue) or LOST. Also LOST once it was acknowledged or given back."""
        return LeaseState.LOST if self._overdue else super().state

    @property
    def cause(self) -> str:
        """Why the job was lost, see `coord.errors.JobLost`. Empty while it is held, "withdrawn" after its end."""
        return super().cause or ("overdue" if self._overdue else "")

    @property
    def _overdue(self) -> bool:
        return self._backend.now() >= self._completion.hold_until

    def remaining(self) -> float:
        """Seconds for which no other consumer can have the job; 0 if it is lost."""
        return max(0.0, min(super().remaining(), self._completion.hold_until - self._backend.now()))

    def _loss(self) -> LeaseLost:
        """The error that describes how the job was lost."""
        text = f"job {self.id!r} of the queue {self.name!r} was lost: {self.cause}"
        return JobLost(text, cause=self.cause, lease=self.lease, queue=self.name, job=self.id, tries=self.tries)

    def extend(self, hold: Duration | None = None) -> None:
        """Hold the job for `hold` seconds from now on, by default for as long as the queue's `hold` says.

        Does nothing if the queue has no `hold`: then the job is held while this process lives and reaches the server.

        Raises:
            JobLost: If the job was lost.
            NotOwner: If the job was acknowledged or given back.
        """
        self.check()
        default = self._completion.hold
        if default is None:
            return
        until = self._backend.now() + (default if hold is None else seconds(hold, "hold"))
        if not self._backend.limit(self._ownership.ticket, until, partial(notify_loss, weakref.ref(self))):
            raise self._loss()
        self._completion.hold_until = until

    async def _ack(self, timeout: Timeout) -> None:
        self.check()
        self._completed(await self._completion.ack(call_deadline(self._backend, timeout)), "done")

    async def _nack(self, delay: Duration, reason: str, timeout: Timeout, *, counts: bool = True) -> None:
        pause = seconds(delay, "delay")
        self.check()
        deadline = call_deadline(self._backend, timeout)
        self._completed(await self._completion.nack(pause, reason, deadline, counts=counts), "returned")

    def _completed(self, succeeded: bool, outcome: str) -> None:
        if not succeeded:
            self._mark_lost()
            raise self._loss()
        self._finish(outcome)

    async def _leave(self, error: BaseException | None) -> None:
        """Acknowledge the job, or give it back with the error as the reason. In any case it is not held afterwards."""
        try:
            if error is None and self.state is not LeaseState.LOST:
                await self._ack(DEFAULT)
            elif error is not None and self.state is not LeaseState.LOST:
                counts = not _is_shutdown(error)
                try:
                    await self._nack(0, f"{type(error).__name__}: {error}"[:200], DEFAULT, counts=counts)
                except CoordError:
                    pass  # The error of the block matters more, and `_release` returns the job as well.
        finally:
            await self._release()


def _is_shutdown(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):  # as raised by the task groups of anyio and trio
        return all(map(_is_shutdown, error.exceptions))
    return isinstance(error, (*SHUTDOWN, GeneratorExit))


class AsyncJob(JobBase, AsyncGuard):
    """A job that this consumer has: ``async with queue.take() as job: work(job.value)``.

    Leaving the block acknowledges the job; an exception gives it back to the queue. A shutdown (`SystemExit`,
    `KeyboardInterrupt`, cancellation) does not count as a try. A job that is garbage-collected before it was
    acknowledged is given back, too, with a `RuntimeWarning`.

    Like the guard of a lock, a job has `check`, `remaining`, `lost` and `txn`, to make sure that no other consumer has
    it.
    """

    __slots__ = ("_completion",)

    def __init__(
        self, backend: Backend, name: str, completion: JobCompletion, on_lost: Callable[[Any], object] | None
    ) -> None:
        self._completion = completion
        super().__init__(backend, name, completion.claimed.place, on_lost)

    async def ack(self, *, timeout: Timeout = DEFAULT) -> None:
        """Acknowledge the job: it is done and leaves the queue.

        Raises:
            JobLost: If the job was lost before. Another consumer may do it again.
            NotOwner: If the job was acknowledged or given back before.
            OutcomeUnknown: If no answer came in time. Call it again to find out.
            CallTimeout, RequestRefused, HistoryLost, ClosedError.
        """
        await run_async(self._ack(timeout))

    async def nack(self, *, delay: Duration = 0, reason: str = "given back", timeout: Timeout = DEFAULT) -> None:
        """Give the job back to its old place in the queue, or to the dead jobs if this was its last try.

        Args:
            delay: Seconds before which it is not taken again.
            reason: Why it could not be done; shown by `dead`.
            timeout: Seconds to wait for the server.

        Raises:
            JobLost, NotOwner, OutcomeUnknown, CallTimeout, RequestRefused, HistoryLost, ClosedError: See `ack`.
        """
        await run_async(self._nack(delay, reason, timeout))


# --- What queues tell about their jobs


@dataclass(frozen=True, slots=True)
class Depth:
    """How many jobs a queue has.

    Attributes:
        ready: Jobs that can be taken now.
        taken: Jobs that consumers have.
        delayed: Jobs that are not due yet.
        dead: Jobs that were taken too often.
    """

    ready: int
    taken: int
    delayed: int
    dead: int

    @property
    def total(self) -> int:
        """All jobs that are still to be done, so without the dead ones."""
        return self.ready + self.taken + self.delayed


@dataclass(frozen=True, slots=True)
class DeadJob:
    """A job that was taken too often.

    Attributes:
        id: Id of the job, which `put` returned.
        value: What was put.
        tries: How often it was taken.
        reason: Why it was given back the last time.
        put_at: When it was put, in seconds of its producer's wall clock; 0 if unknown.
    """

    id: str
    value: bytes
    tries: int
    reason: str
    put_at: float


# --- Shared by all kinds of queues


class TakeMethods:
    """`take` and the length of blocking queues."""

    _take: Callable[[Timeout], Job]
    depth: Callable[[], Depth]

    def take(self, *, timeout: Timeout = DEFAULT) -> Job:
        """Take the first job, waiting for one if necessary: ``with queue.take() as job: ...``.

        Args:
            timeout: Seconds to wait; None waits for ever, 0 does not wait. By default the queue's `timeout` applies.

        Raises:
            QueueEmpty: If no job came in time.
            CallTimeout: If the server did not answer in time.
            RequestRefused, HistoryLost, ClosedError.
        """
        return self._take(timeout)

    def __len__(self) -> int:
        return self.depth().total

    def __bool__(self) -> bool:
        return True


class AsyncTakeMethods:
    """`take` of asyncio queues."""

    _take: Callable[[Timeout], Coroutine[Any, Any, AsyncJob]]

    def take(self, *, timeout: Timeout = DEFAULT) -> PendingJob:
        """Take the first job, waiting for one if necessary: ``async with queue.take() as job: ...``.

        Without a block, use ``job = await queue.take()``.

        Args:
            timeout: Seconds to wait; None waits for ever, 0 does not wait. By default the queue's `timeout` applies.

        Raises:
            QueueEmpty: If no job came in time.
            CallTimeout: If the server did not answer in time.
            RequestRefused, HistoryLost, ClosedError.
        """
        return PendingJob(lambda: self._take(timeout))


class PendingJob:
    """A job that will be taken when this object is awaited or used with ``async with``."""

    def __init__(self, take: Callable[[], Coroutine[Any, Any, AsyncJob]]) -> None:
        self._take = take
        self._job: AsyncJob | None = None

    def __await__(self) -> Generator[Any, None, AsyncJob]:
        return self._take().__await__()

    async def __aenter__(self) -> AsyncJob:
        self._job = await self
        return await self._job.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        job, self._job = self._job, None
        if job is not None:
            await job.__aexit__(kind, error, trace)


class AsyncQueueMethods(AsyncTakeMethods):
    """What all kinds of queues have: everything except `put`."""

    def __init__(
        self,
        client: RecipeClient,
        name: str,
        *,
        ttl: Duration = 10,
        timeout: Timeout = DEFAULT,
        tries: int | None = None,
        hold: Duration | None = None,
        capacity: int | None = None,
        window: Duration = DEDUP_SECONDS,
        on_lost: Callable[[AsyncJob], object] | None = None,
    ) -> None:
        self._keys = QueueKeys(name)
        self._head = QueueHead(self._keys)
        self._client = client
        self._ttl = ttl_seconds(ttl)
        self._timeout = timeout
        if not isinstance(timeout, Default) and timeout is not None:
            seconds(timeout, "timeout")
        self._tries = _check_count("tries", tries)
        self._capacity = _check_count("capacity", capacity)
        self._window = seconds(window, "window")
        self._hold = None if hold is None else seconds(hold, "hold")
        if self._hold == 0:
            raise UsageError("hold must be more than 0 seconds, or None for no limit")
        async_check_callback(on_lost)  # now, not when a job has been taken
        self._on_lost = on_lost
        self._known_programs: tuple[Backend, Consumer, Producer] | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    @property
    def name(self) -> str:
        """The name of the queue."""
        return self._keys.queue

    async def try_take(self) -> AsyncJob | None:
        """Take the first job if there is one, otherwise return None at once.

        Raises:
            CallTimeout, RequestRefused, HistoryLost, ClosedError.
        """
        try:
            return await self.take(timeout=0)
        except QueueEmpty:
            return None

    __contains__ = None  # `in` would fall back to iterating, and consume the items

    async def __aiter__(self) -> AsyncIterator[AsyncJob]:
        """Take one job after the other, forever. Use each ``with job:``, or acknowledge it.

        The iteration continues through server failures. After `HistoryLost` it waits one TTL.
        """

        @async_as_coroutine
        async def take() -> AsyncJob:
            return await self._take(None)

        while True:
            yield await run_async(retry_forever(self._client._backend, repr(self), take, ttl=self._ttl))

    async def depth(self, *, timeout: Timeout = DEFAULT) -> Depth:
        """How many jobs are ready, taken, delayed and dead, all at one revision.

        Raises:
            CallTimeout, RequestRefused, HistoryLost, ClosedError.
        """
        keys = self._keys
        counts = [
            Get(*all_of(each), count_only=True) for each in (keys.ready, keys.taken_jobs, keys.delayed, keys.dead)
        ]
        result = await run_async(self._retrier(timeout).txn(Txn(then=tuple(counts))))
        return Depth(*(result.range(position).count for position in range(len(counts))))

    async def dead(self, *, timeout: Timeout = DEFAULT) -> list[DeadJob]:
        """The jobs that were taken too often, in the order of the queue.

        Raises:
            CallTimeout, RequestRefused, HistoryLost, ClosedError.
        """
        retrier = self._retrier(timeout)
        items = (await run_async(retrier.read(Get(*all_of(self._keys.dead))))).items
        entries = [parsed for item in items if (parsed := parse_entry(item.value)) is not None]
        dead = []
        for entry, fields in sorted(entries, key=lambda parsed: parsed[0].sort_key):
            stored = (await run_async(retrier.read(Get(self._keys.job_key(entry.job))))).first
            if stored is not None:
                content = parse_content(stored.value)
                reason = str(fields.get("reason", ""))
                dead.append(DeadJob(entry.job, content.value, entry.tries, reason, content.put_at))
        return dead

    async def revive(self, job: str, *, timeout: Timeout = DEFAULT) -> bool:
        """Return a dead job to its old place, as if it had never been taken. Returns False if it is not dead.

        Raises:
            OutcomeUnknown, CallTimeout, RequestRefused, HistoryLost, ClosedError.
        """

        def put_back(entry: QueueEntry) -> tuple[Op, ...]:
            untried = replace(entry, tries=0)
            return (Put(self._keys.ready_key(untried), untried.encode_ready()), Put(self._keys.returned))

        return await self._remove_dead(job, put_back, self._retrier(timeout))

    async def discard(self, job: str, *, timeout: Timeout = DEFAULT) -> bool:
        """Delete a dead job. Returns False if it is not dead.

        Raises:
            OutcomeUnknown, CallTimeout, RequestRefused, HistoryLost, ClosedError.
        """
        retrier = self._retrier(timeout)
        stored = (await run_async(retrier.read(Get(self._keys.job_key(job))))).first
        content = Content(b"", {}) if stored is None else parse_content(stored.value)
        return await self._remove_dead(job, lambda _entry: delete_job_ops(self._keys, job, content), retrier)

    async def _remove_dead(
        self, job: str, further_ops: Callable[[QueueEntry], tuple[Op, ...]], retrier: Retrier
    ) -> bool:
        key = self._keys.dead_key(job)
        item = (await run_async(retrier.read(Get(key)))).first
        parsed = None if item is None else parse_entry(item.value)
        if item is None or parsed is None:
            return False
        unchanged = Compare(key, Attribute.MOD, Relation.EQUAL, item.mod_revision)
        result, repeated = await run_async(retrier.resolve(Txn((unchanged,), (Delete(key), *further_ops(parsed[0])))))
        return result.succeeded or repeated

    def _programs(self) -> tuple[Backend, Consumer, Producer]:
        # The backend of a client may change: the default asyncio client has one for each event loop.
        backend = self._client._backend
        known = self._known_programs
        if known is None or known[0] is not backend:
            consumer = Consumer(backend, self._head, self._tries, time.time)
            producer = Producer(backend, self._keys, time.time, capacity=self._capacity, window=self._window)
            known = self._known_programs = (backend, consumer, producer)
        return known

    async def _put(
        self,
        value: str | bytes,
        timeout: Timeout,
        *,
        key: str | None = None,
        task: str | None = None,
        priority: int = DEFAULT_PRIORITY,
        due: float | None = None,
    ) -> str:
        if key is not None:
            self._keys.dedup_key(key)  # raises if it is invalid
        if task is not None:
            self._keys.task_key(task)  # raises if it is invalid
        metadata: dict[str, Any] = json.loads(describe_caller(self._client))
        metadata.update({name: given for name, given in (("key", key), ("named", task)) if given is not None})
        job = NewJob(Content(to_bytes(value), metadata), priority, due, key, task)
        if self._capacity is None:
            options = AcquireOptions(self._ttl, client_deadline(self._client, timeout))
        else:
            options = self._options(None if isinstance(timeout, Default) else timeout)
        return await run_async(self._programs()[2].put(job, options))

    async def _take(self, timeout: Timeout) -> AsyncJob:
        backend, consumer, _ = self._programs()

        def make_job(claimed: ClaimedJob) -> AsyncJob:
            completion = JobCompletion(backend, consumer.maintenance, claimed, time.time, self._hold)
            return AsyncJob(backend, self.name, completion, self._on_lost)

        options = self._options(self._timeout if isinstance(timeout, Default) else timeout)
        job = await run_async(consumer.take(options, make_job))
        job.extend()
        return job

    def _options(self, timeout: Timeout) -> AcquireOptions:
        """How long to wait for a job, or for room. With 0 the requests themselves may still take a call's time."""
        if isinstance(timeout, Default) or timeout is None:
            return AcquireOptions(self._ttl, None)
        backend, limit = self._client._backend, seconds(timeout, "timeout")
        return AcquireOptions(
            self._ttl, backend.now() + limit if limit else call_deadline(backend, DEFAULT), wait=limit > 0
        )

    def _retrier(self, timeout: Timeout) -> Retrier:
        return Retrier(self._client._backend, client_deadline(self._client, timeout))


def _check_count(what: str, value: int | None) -> int | None:
    if value is not None and (isinstance(value, bool) or not isinstance(value, int) or value < 1):
        raise UsageError(f"{what} must be a whole number from 1 on, or None, not {value!r}")
    return value


# --- Kinds of queues


class AsyncQueue(AsyncQueueMethods):
    """A queue of jobs, first in, first out: ``async with client.queue("mail").take() as job: ...``.

    Each job is put once and done at least once. One consumer has it at a time. It leaves the queue when the block of
    that consumer ends; if the consumer dies or raises an exception, another one gets the job.

    Several threads or tasks may share the object.

    Args:
        name: Name of the queue. All clients that use this name share the queue.
        ttl: Seconds after which the jobs of a consumer that died are given to others. The work itself may take longer.
        timeout: Seconds for which `take` waits. By default, and with None, it waits for ever; 0 does not wait.
        tries: How often a job may be taken before it counts as dead; None for no limit.
        hold: Seconds for which a consumer may have a job without calling `extend`; None for as long as it lives.
        capacity: Maximum number of jobs, not counting dead ones; `put` waits for room. None for no limit.
        window: Seconds for which the `key` of a put is remembered.
        on_lost: Called with a job that was lost: on the event loop in asyncio, otherwise on a thread of its own.

    Raises:
        UsageError: If the name is empty or an argument is invalid.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     mail = client.queue("mail")
        ...     _ = await mail.put("hello")
        ...     async with mail.take() as job:
        ...         job.text
        'hello'
    """

    async def put(self, value: str | bytes, *, key: str | None = None, timeout: Timeout = DEFAULT) -> str:
        """Put a job at the end of the queue. Returns its id once it is stored.

        Args:
            value: What consumers get.
            key: Prevents duplicates. If a job was put with the same key within the queue's `window`, nothing is put and
                the id of that job is returned, even if it has been done.
            timeout: Seconds to wait, by default those of the client. A queue with a `capacity` waits for room, by
                default for ever; producers that wait put their jobs in the order in which they asked.

        Raises:
            QueueFull: If there was no room in time.
            OutcomeUnknown: If no answer came in time. The job may have been put.
            CallTimeout: If the job was not put in time.
            RequestRefused, HistoryLost, ClosedError.
        """
        return await self._put(value, timeout, key=key)


class AsyncPriorityQueue(AsyncQueueMethods):
    """A queue whose most important jobs are taken first: ``await client.priority_queue("mail").put("x", priority=5)``.

    Jobs of the same priority are first in, first out. An unimportant job waits as long as more important ones come.
    Otherwise it works like `AsyncQueue`, and consumers may use a plain queue of the same name.

    Args:
        name: Name of the queue.
        ttl, timeout, tries, hold, capacity, window, on_lost: See `AsyncQueue`.

    Raises:
        UsageError: If the name is empty or an argument is invalid.
    """

    async def put(
        self,
        value: str | bytes,
        *,
        key: str | None = None,
        priority: int = DEFAULT_PRIORITY,
        timeout: Timeout = DEFAULT,
    ) -> str:
        """Put a job. Returns its id once it is stored.

        Args:
            value: What consumers get.
            key: Prevents duplicates, see `AsyncQueue.put`.
            priority: From 0 (taken first) to 255 (taken last).
            timeout: Seconds to wait, see `AsyncQueue.put`.

        Raises:
            UsageError: If the priority is invalid.
            QueueFull, OutcomeUnknown, CallTimeout, RequestRefused, HistoryLost, ClosedError: See `AsyncQueue.put`.
        """
        if isinstance(priority, bool) or not isinstance(priority, int) or not 0 <= priority <= LOWEST_PRIORITY:
            raise UsageError(
                f"priority must be a whole number from 0 (first) to {LOWEST_PRIORITY} (last), not {priority!r}"
            )
        return await self._put(value, timeout, key=key, priority=priority)


class AsyncDelayQueue(AsyncQueueMethods):
    """A queue whose jobs can wait until they are due: ``await client.delay_queue("mail").put("x", delay=60)``.

    A job joins the end of the queue when it is due. Producers compute that time with their wall clock, and consumers
    compare it with theirs, so a job is early or late by the difference of the clocks. Otherwise it works like
    `AsyncQueue`, and consumers may use a plain queue of the same name.

    Args:
        name: Name of the queue.
        ttl, timeout, tries, hold, capacity, window, on_lost: See `AsyncQueue`.

    Raises:
        UsageError: If the name is empty or an argument is invalid.
    """

    async def put(
        self,
        value: str | bytes,
        *,
        key: str | None = None,
        delay: Duration = 0,
        at: datetime | None = None,
        timeout: Timeout = DEFAULT,
    ) -> str:
        """Put a job that is due later. Returns its id once it is stored.

        Args:
            value: What consumers get.
            key: Prevents duplicates, see `AsyncQueue.put`.
            delay: Seconds after which the job is due.
            at: When the job is due, as a datetime with a time zone; instead of `delay`.
            timeout: Seconds to wait, see `AsyncQueue.put`.

        Raises:
            UsageError: If the delay is invalid, the datetime has no time zone, or both are given.
            QueueFull, OutcomeUnknown, CallTimeout, RequestRefused, HistoryLost, ClosedError: See `AsyncQueue.put`.
        """
        return await self._put(value, timeout, key=key, due=_due_time(delay, at))


def _due_time(delay: Duration, at: datetime | None) -> float | None:
    """Seconds of the wall clock at which a job is due; None for at once."""
    if at is not None:
        if delay:
            raise UsageError("give delay or at, not both")
        if not isinstance(at, datetime) or at.utcoffset() is None:
            raise UsageError(f"at must be a datetime with a time zone, not {at!r}")
        return at.timestamp()
    length = seconds(delay, "delay")
    return time.time() + length if length else None


class AsyncGatedQueue(AsyncQueueMethods):
    """A queue whose jobs can only be taken once its gate is open: ``client.gated_queue("mail", count=10)``.

    The gate opens when `count` jobs are ready, when a job was put with the name `task`, or when somebody calls `go`. It
    stays open until somebody calls `halt`. Without `count` and `task`, only `go` opens it.

    Otherwise it works like `AsyncQueue`. All consumers must use a gated queue with the same `count` and `task`, because
    a plain queue of the same name ignores the gate.

    Args:
        name: Name of the queue.
        count: How many jobs must be ready for the gate to open; None if the number does not matter.
        task: Name of the task that opens the gate when it is put; None for no such task.
        ttl, timeout, tries, hold, capacity, window, on_lost: See `AsyncQueue`.

    Raises:
        UsageError: If the name is empty or an argument is invalid, or if the gate could never open because `capacity`
            is smaller than `count` and there is no `task`.
    """

    def __init__(
        self,
        client: RecipeClient,
        name: str,
        *,
        count: int | None = None,
        task: str | None = None,
        ttl: Duration = 10,
        timeout: Timeout = DEFAULT,
        tries: int | None = None,
        hold: Duration | None = None,
        capacity: int | None = None,
        window: Duration = DEDUP_SECONDS,
        on_lost: Callable[[AsyncJob], object] | None = None,
    ) -> None:
        super().__init__(
            client,
            name,
            ttl=ttl,
            timeout=timeout,
            tries=tries,
            hold=hold,
            capacity=capacity,
            window=window,
            on_lost=on_lost,
        )
        self._head = GatedQueueHead(self._keys, GateCondition(_check_count("count", count), task))
        if task is None and count is not None and capacity is not None and capacity < count:
            raise UsageError(
                f"the gate waits for {count} jobs, and the queue has room for {capacity}: "
                "it would never open. Give a capacity of at least count, or a task"
            )

    async def put(
        self, value: str | bytes, *, task: str | None = None, key: str | None = None, timeout: Timeout = DEFAULT
    ) -> str:
        """Put a job. Returns its id once it is stored.

        Args:
            value: What consumers get.
            task: Name of the task, which may open the gate.
            key: Prevents duplicates, see `AsyncQueue.put`.
            timeout: Seconds to wait, see `AsyncQueue.put`.

        Raises:
            QueueFull, OutcomeUnknown, CallTimeout, RequestRefused, HistoryLost, ClosedError: See `AsyncQueue.put`.
        """
        return await self._put(value, timeout, key=key, task=task)

    async def go(self, *, timeout: Timeout = DEFAULT) -> None:
        """Open the gate.

        Raises:
            CallTimeout, RequestRefused, HistoryLost, ClosedError.
        """
        await self._set_gate(GATE_OPEN, timeout)

    async def halt(self, *, timeout: Timeout = DEFAULT) -> None:
        """Close the gate. It opens again at once if `count` jobs are ready, or the job named `task` is not done.

        Raises:
            CallTimeout, RequestRefused, HistoryLost, ClosedError.
        """
        await self._set_gate(GATE_CLOSED, timeout)

    async def is_open(self, *, timeout: Timeout = DEFAULT) -> bool:
        """True if jobs can be taken.

        Raises:
            CallTimeout, RequestRefused, HistoryLost, ClosedError.
        """
        found = (await run_async(self._retrier(timeout).read(Get(self._keys.gate)))).first
        return found is not None and found.value == GATE_OPEN

    async def _set_gate(self, state: bytes, timeout: Timeout) -> None:
        retrier, gate = self._retrier(timeout), self._keys.gate
        done = False
        while not done:
            found = (await run_async(retrier.read(Get(gate)))).first
            revision = 0 if found is None else found.mod_revision
            # The key is written even if the gate has that state already. This changes its revision, so an older request
            # that arrives late fails instead of moving the gate again.
            unchanged = Compare(gate, Attribute.MOD, Relation.EQUAL, revision)
            done = (await run_async(retrier.txn(Txn((unchanged,), (Put(gate, state),))))).succeeded
