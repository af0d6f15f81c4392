"""The blocking form of `coord.recipes.queue`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import datetime
from typing import Any

from coord.callables import check_callback
from coord.errors import QueueEmpty, UsageError
from coord.keys import to_bytes
from coord.model import DEFAULT, Default
from coord.ops import Attribute, Compare, Delete, Get, Op, Put, Relation, Txn
from coord.port import Port
from coord.program import run_blocking
from coord.recipes._common import (
    HasPrograms,
    Retrier,
    Seconds,
    Timeout,
    call_deadline,
    client_deadline,
    enduring,
    lifetime,
    seconds,
)
from coord.recipes._guard import Held
from coord.recipes._queue_keys import (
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
from coord.recipes._queue_programs import (
    DEDUP_SECONDS,
    ClaimedJob,
    Consumer,
    JobCompletion,
    NewJob,
    Producer,
    delete_job_ops,
)
from coord.recipes._wait_queue import AcquireOptions, describe_caller
from coord.recipes.queue import DeadJob, Depth, JobBase, TakeMethods, _check_count, _due_time


class Job(JobBase, Held):
    """A job that this consumer has: ``with queue.take() as job: work(job.value)``.

    Leaving the block acknowledges the job; an exception gives it back to the queue. A shutdown (`SystemExit`,
    `KeyboardInterrupt`, cancellation) does not count as a try. A job that is garbage-collected before it was
    acknowledged is given back, too, with a `RuntimeWarning`.

    Like the guard of a lock, a job has `check`, `remaining`, `lost` and `txn`, to make sure that no other consumer has
    it.
    """

    __slots__ = ("_completion",)

    def __init__(
        self, port: Port, name: str, completion: JobCompletion, on_lost: Callable[[Any], object] | None
    ) -> None:
        self._completion = completion
        super().__init__(port, name, completion.claimed.place, on_lost)

    def ack(self, *, timeout: Timeout = DEFAULT) -> None:
        """Acknowledge the job: it is done and leaves the queue.

        Raises:
            JobLost: If the job was lost before. Another consumer may do it again.
            NotOwner: If the job was acknowledged or given back before.
            OutcomeUnknown: If no answer came in time. Call it again to find out.
            CallTimeout, RequestRefused, HistoryLost, ClosedError.
        """
        run_blocking(self._ack(timeout))

    def nack(self, *, delay: Seconds = 0, reason: str = "given back", timeout: Timeout = DEFAULT) -> None:
        """Give the job back to its old place in the queue, or to the dead jobs if this was its last try.

        Args:
            delay: Seconds before which it is not taken again.
            reason: Why it could not be done; shown by `dead`.
            timeout: Seconds to wait for the server.

        Raises:
            JobLost, NotOwner, OutcomeUnknown, CallTimeout, RequestRefused, HistoryLost, ClosedError: See `ack`.
        """
        run_blocking(self._nack(delay, reason, timeout))


class QueueMethods(TakeMethods):
    """What all kinds of queues have: everything except `put`."""

    def __init__(
        self,
        client: HasPrograms,
        name: str,
        *,
        ttl: Seconds = 10,
        timeout: Timeout = DEFAULT,
        tries: int | None = None,
        hold: Seconds | None = None,
        capacity: int | None = None,
        window: Seconds = DEDUP_SECONDS,
        on_lost: Callable[[Job], object] | None = None,
    ) -> None:
        self._keys = QueueKeys(name)
        self._head = QueueHead(self._keys)
        self._client = client
        self._ttl = lifetime(ttl)
        self._timeout = timeout
        if not isinstance(timeout, Default) and timeout is not None:
            seconds(timeout, "timeout")
        self._tries = _check_count("tries", tries)
        self._capacity = _check_count("capacity", capacity)
        self._window = seconds(window, "window")
        self._hold = None if hold is None else seconds(hold, "hold")
        if self._hold == 0:
            raise UsageError("hold must be more than 0 seconds, or None for no limit")
        check_callback(on_lost)  # now, not when a job has been taken
        self._on_lost = on_lost
        self._known_programs: tuple[Port, Consumer, Producer] | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    @property
    def name(self) -> str:
        """The name of the queue."""
        return self._keys.queue

    def try_take(self) -> Job | None:
        """Take the first job if there is one, otherwise return None at once.

        Raises:
            CallTimeout, RequestRefused, HistoryLost, ClosedError.
        """
        try:
            return self.take(timeout=0)
        except QueueEmpty:
            return None

    __contains__ = None  # `in` would fall back to iterating, and consume the items

    def __iter__(self) -> Iterator[Job]:
        """Take one job after the other, forever. Use each ``with job:``, or acknowledge it.

        The iteration continues through server failures. After `HistoryLost` it waits one TTL.
        """

        async def take() -> Job:
            return self._take(None)

        while True:
            yield run_blocking(enduring(self._client.port, repr(self), take, ttl=self._ttl))

    def depth(self, *, timeout: Timeout = DEFAULT) -> Depth:
        """How many jobs are ready, taken, delayed and dead, all at one revision.

        Raises:
            CallTimeout, RequestRefused, HistoryLost, ClosedError.
        """
        keys = self._keys
        counts = [
            Get(*all_of(each), count_only=True) for each in (keys.ready, keys.taken_jobs, keys.delayed, keys.dead)
        ]
        result = run_blocking(self._retrier(timeout).txn(Txn(then=tuple(counts))))
        return Depth(*(result.range(position).count for position in range(len(counts))))

    def dead(self, *, timeout: Timeout = DEFAULT) -> list[DeadJob]:
        """The jobs that were taken too often, in the order of the queue.

        Raises:
            CallTimeout, RequestRefused, HistoryLost, ClosedError.
        """
        retrier = self._retrier(timeout)
        items = (run_blocking(retrier.read(Get(*all_of(self._keys.dead))))).items
        entries = [parsed for item in items if (parsed := parse_entry(item.value)) is not None]
        dead = []
        for entry, fields in sorted(entries, key=lambda parsed: parsed[0].sort_key):
            stored = (run_blocking(retrier.read(Get(self._keys.job_key(entry.job))))).first
            if stored is not None:
                content = parse_content(stored.value)
                reason = str(fields.get("reason", ""))
                dead.append(DeadJob(entry.job, content.value, entry.tries, reason, content.put_at))
        return dead

    def revive(self, job: str, *, timeout: Timeout = DEFAULT) -> bool:
        """Return a dead job to its old place, as if it had never been taken. Returns False if it is not dead.

        Raises:
            OutcomeUnknown, CallTimeout, RequestRefused, HistoryLost, ClosedError.
        """

        def put_back(entry: QueueEntry) -> tuple[Op, ...]:
            untried = replace(entry, tries=0)
            return (Put(self._keys.ready_key(untried), untried.encode_ready()), Put(self._keys.returned))

        return self._remove_dead(job, put_back, self._retrier(timeout))

    def discard(self, job: str, *, timeout: Timeout = DEFAULT) -> bool:
        """Delete a dead job. Returns False if it is not dead.

        Raises:
            OutcomeUnknown, CallTimeout, RequestRefused, HistoryLost, ClosedError.
        """
        retrier = self._retrier(timeout)
        stored = (run_blocking(retrier.read(Get(self._keys.job_key(job))))).first
        content = Content(b"", {}) if stored is None else parse_content(stored.value)
        return self._remove_dead(job, lambda _entry: delete_job_ops(self._keys, job, content), retrier)

    def _remove_dead(self, job: str, further_ops: Callable[[QueueEntry], tuple[Op, ...]], retrier: Retrier) -> bool:
        key = self._keys.dead_key(job)
        item = (run_blocking(retrier.read(Get(key)))).first
        parsed = None if item is None else parse_entry(item.value)
        if item is None or parsed is None:
            return False
        unchanged = Compare(key, Attribute.MOD, Relation.EQUAL, item.mod_revision)
        result, repeated = run_blocking(retrier.resolve(Txn((unchanged,), (Delete(key), *further_ops(parsed[0])))))
        return result.succeeded or repeated

    def _programs(self) -> tuple[Port, Consumer, Producer]:
        # The port of a client may change: the default asyncio client has one for each event loop.
        port = self._client.port
        known = self._known_programs
        if known is None or known[0] is not port:
            consumer = Consumer(port, self._head, self._tries, time.time)
            producer = Producer(port, self._keys, time.time, capacity=self._capacity, window=self._window)
            known = self._known_programs = (port, consumer, producer)
        return known

    def _put(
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
        return run_blocking(self._programs()[2].put(job, options))

    def _take(self, timeout: Timeout) -> Job:
        port, consumer, _ = self._programs()

        def make_job(claimed: ClaimedJob) -> Job:
            completion = JobCompletion(port, consumer.maintenance, claimed, time.time, self._hold)
            return Job(port, self.name, completion, self._on_lost)

        options = self._options(self._timeout if isinstance(timeout, Default) else timeout)
        job = run_blocking(consumer.take(options, make_job))
        job.extend()
        return job

    def _options(self, timeout: Timeout) -> AcquireOptions:
        """How long to wait for a job, or for room. With 0 the requests themselves may still take a call's time."""
        if isinstance(timeout, Default) or timeout is None:
            return AcquireOptions(self._ttl, None)
        port, limit = self._client.port, seconds(timeout, "timeout")
        return AcquireOptions(self._ttl, port.now() + limit if limit else call_deadline(port, DEFAULT), wait=limit > 0)

    def _retrier(self, timeout: Timeout) -> Retrier:
        return Retrier(self._client.port, client_deadline(self._client, timeout))


class Queue(QueueMethods):
    """A queue of jobs, first in, first out: ``with client.queue("mail").take() as job: ...``.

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
        >>> with coord.connect("memory://") as client:
        ...     mail = client.queue("mail")
        ...     _ = mail.put("hello")
        ...     with mail.take() as job:
        ...         job.text
        'hello'
    """

    def put(self, value: str | bytes, *, key: str | None = None, timeout: Timeout = DEFAULT) -> str:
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
        return self._put(value, timeout, key=key)


class PriorityQueue(QueueMethods):
    """A queue whose most important jobs are taken first: ``client.priority_queue("mail").put("x", priority=5)``.

    Jobs of the same priority are first in, first out. An unimportant job waits as long as more important ones come.
    Otherwise it works like `Queue`, and consumers may use a plain queue of the same name.

    Args:
        name: Name of the queue.
        ttl, timeout, tries, hold, capacity, window, on_lost: See `Queue`.

    Raises:
        UsageError: If the name is empty or an argument is invalid.
    """

    def put(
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
            key: Prevents duplicates, see `Queue.put`.
            priority: From 0 (taken first) to 255 (taken last).
            timeout: Seconds to wait, see `Queue.put`.

        Raises:
            UsageError: If the priority is invalid.
            QueueFull, OutcomeUnknown, CallTimeout, RequestRefused, HistoryLost, ClosedError: See `Queue.put`.
        """
        if isinstance(priority, bool) or not isinstance(priority, int) or not 0 <= priority <= LOWEST_PRIORITY:
            raise UsageError(
                f"priority must be a whole number from 0 (first) to {LOWEST_PRIORITY} (last), not {priority!r}"
            )
        return self._put(value, timeout, key=key, priority=priority)


class DelayQueue(QueueMethods):
    """A queue whose jobs can wait until they are due: ``client.delay_queue("mail").put("x", delay=60)``.

    A job joins the end of the queue when it is due. Producers compute that time with their wall clock, and consumers
    compare it with theirs, so a job is early or late by the difference of the clocks. Otherwise it works like
    `Queue`, and consumers may use a plain queue of the same name.

    Args:
        name: Name of the queue.
        ttl, timeout, tries, hold, capacity, window, on_lost: See `Queue`.

    Raises:
        UsageError: If the name is empty or an argument is invalid.
    """

    def put(
        self,
        value: str | bytes,
        *,
        key: str | None = None,
        delay: Seconds = 0,
        at: datetime | None = None,
        timeout: Timeout = DEFAULT,
    ) -> str:
        """Put a job that is due later. Returns its id once it is stored.

        Args:
            value: What consumers get.
            key: Prevents duplicates, see `Queue.put`.
            delay: Seconds after which the job is due.
            at: When the job is due, as a datetime with a time zone; instead of `delay`.
            timeout: Seconds to wait, see `Queue.put`.

        Raises:
            UsageError: If the delay is invalid, the datetime has no time zone, or both are given.
            QueueFull, OutcomeUnknown, CallTimeout, RequestRefused, HistoryLost, ClosedError: See `Queue.put`.
        """
        return self._put(value, timeout, key=key, due=_due_time(delay, at))


class GatedQueue(QueueMethods):
    """A queue whose jobs can only be taken once its gate is open: ``client.gated_queue("mail", count=10)``.

    The gate opens when `count` jobs are ready, when a job was put with the name `task`, or when somebody calls `go`. It
    stays open until somebody calls `halt`. Without `count` and `task`, only `go` opens it.

    Otherwise it works like `Queue`. All consumers must use a gated queue with the same `count` and `task`, because
    a plain queue of the same name ignores the gate.

    Args:
        name: Name of the queue.
        count: How many jobs must be ready for the gate to open; None if the number does not matter.
        task: Name of the task that opens the gate when it is put; None for no such task.
        ttl, timeout, tries, hold, capacity, window, on_lost: See `Queue`.

    Raises:
        UsageError: If the name is empty or an argument is invalid, or if the gate could never open because `capacity`
            is smaller than `count` and there is no `task`.
    """

    def __init__(
        self,
        client: HasPrograms,
        name: str,
        *,
        count: int | None = None,
        task: str | None = None,
        ttl: Seconds = 10,
        timeout: Timeout = DEFAULT,
        tries: int | None = None,
        hold: Seconds | None = None,
        capacity: int | None = None,
        window: Seconds = DEDUP_SECONDS,
        on_lost: Callable[[Job], object] | None = None,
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

    def put(
        self, value: str | bytes, *, task: str | None = None, key: str | None = None, timeout: Timeout = DEFAULT
    ) -> str:
        """Put a job. Returns its id once it is stored.

        Args:
            value: What consumers get.
            task: Name of the task, which may open the gate.
            key: Prevents duplicates, see `Queue.put`.
            timeout: Seconds to wait, see `Queue.put`.

        Raises:
            QueueFull, OutcomeUnknown, CallTimeout, RequestRefused, HistoryLost, ClosedError: See `Queue.put`.
        """
        return self._put(value, timeout, key=key, task=task)

    def go(self, *, timeout: Timeout = DEFAULT) -> None:
        """Open the gate.

        Raises:
            CallTimeout, RequestRefused, HistoryLost, ClosedError.
        """
        self._set_gate(GATE_OPEN, timeout)

    def halt(self, *, timeout: Timeout = DEFAULT) -> None:
        """Close the gate. It opens again at once if `count` jobs are ready, or the job named `task` is not done.

        Raises:
            CallTimeout, RequestRefused, HistoryLost, ClosedError.
        """
        self._set_gate(GATE_CLOSED, timeout)

    def is_open(self, *, timeout: Timeout = DEFAULT) -> bool:
        """True if jobs can be taken.

        Raises:
            CallTimeout, RequestRefused, HistoryLost, ClosedError.
        """
        found = (run_blocking(self._retrier(timeout).read(Get(self._keys.gate)))).first
        return found is not None and found.value == GATE_OPEN

    def _set_gate(self, state: bytes, timeout: Timeout) -> None:
        retrier, gate = self._retrier(timeout), self._keys.gate
        done = False
        while not done:
            found = (run_blocking(retrier.read(Get(gate)))).first
            revision = 0 if found is None else found.mod_revision
            # The key is written even if the gate has that state already. This changes its revision, so an older request
            # that arrives late fails instead of moving the gate again.
            unchanged = Compare(gate, Attribute.MOD, Relation.EQUAL, revision)
            done = (run_blocking(retrier.txn(Txn((unchanged,), (Put(gate, state),))))).succeeded
