"""The algorithms of queues: putting jobs, taking them, completing them, and returning those of lost consumers.

**Putting.** Each producer has a key on its lease that counts what it put. The transaction that puts a job compares and
raises that count. So it can be sent again after a lost answer, and a copy that arrives late does nothing: the job is
put once, even if it was taken and done before the producer asked again.

**Taking.** One transaction takes the first job (see `coord.recipes.queue.storage`) and creates a *claim*, a key on the
consumer's lease. If there is no job, the consumer joins a queue of waiting consumers, like the waiters of a lock. Only
the first of them watches for jobs, so a new job wakes one consumer, however many wait. That one takes the job and
leaves, and the next one watches. Nobody polls: the first waits for an event, or until a delayed job is due.

**Completing.** `ack` deletes the job, `nack` returns it. Both compare the claim, so a consumer that lost a job cannot
complete it while another one has it.

**Maintenance.** Before it takes a job, a consumer returns jobs whose claim is gone because their consumer died, and
makes ready what is due. These transactions compare what they read, so any number of consumers may send them at once.
"""

from __future__ import annotations

import contextlib
import json
import logging
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, TypeVar

from coord._core.backend import Backend, Session, Ticket, WatchTarget
from coord._core.model import EventKind, KeyValue, RangeResult, TxnResult, WatchBatch, WatchEvent
from coord.errors import (
    CallTimeout,
    Compacted,
    CoordError,
    LeaseLost,
    LockTimeout,
    OutcomeUnknown,
    QueueEmpty,
    QueueFull,
)
from coord.ops import Attribute, Compare, Delete, Get, Op, Put, Relation, Txn, missing
from coord.recipes._base.failures import PARSE_ERRORS, SHUTDOWN
from coord.recipes._base.retry import Retrier
from coord.recipes._base.wait_queue import AcquireOptions, Ownership, PlaceLost, WaitQueue, election_rules, with_session
from coord.recipes.queue.storage import (
    DEFAULT_PRIORITY,
    Content,
    HeadPage,
    QueueEntry,
    QueueHead,
    QueueKeys,
    ReadyJob,
    TakenJob,
    all_of,
    milliseconds,
    parse_content,
    parse_entry,
    parse_ready,
)

logger = logging.getLogger("coord.queue")
J = TypeVar("J")

UNDO_SECONDS: Final = 1.0
"""How long an interrupted `take` may delay the shutdown in order to return its job."""

DEDUP_SECONDS: Final = 300.0
"""How long deduplication keys are remembered, unless a queue says otherwise."""

EXPIRED_KEYS_DELETED: Final = 4
"""Expired deduplication keys that one put deletes: more than the one that it adds."""

RECENT_SECONDS: Final = 1.0
"""Maximum age of the revision in a new job's slot.

An older one would be correct, too, but the job would take up room in every page that is read until it is taken.
"""

DUE_MARGIN_SECONDS: Final = 0.001
"""Added when waiting for a delayed job, because due times are stored in whole milliseconds."""


class _FirstPlace:
    """The first place in a queue of waiting consumers or producers. Unlike a tuple it can be referenced weakly."""

    def __init__(self, place: Ownership) -> None:
        self.place = place


# --- Putting


@dataclass(frozen=True, slots=True)
class NewJob:
    """A job to put.

    Attributes:
        content: What was given.
        priority: From 0 (first) to 255 (last).
        due: Wall clock seconds before which it must not be taken; None for at once.
        key: Deduplication key; None for none.
        task: Name under which a gate looks for the job; None for none.
    """

    content: Content
    priority: int = DEFAULT_PRIORITY
    due: float | None = None
    key: str | None = None
    task: str | None = None


class PutCounter:
    """A key on a producer's lease that counts the jobs that were put with it."""

    def __init__(self, ticket: Ticket) -> None:
        self.ticket = ticket
        self.count = 0
        self.revision = 0  # of the store, as last seen
        self.revision_at = float("-inf")

    def set_revision(self, revision: int, sent_at: float) -> None:
        """Remember the revision in the answer to a request that was sent at this instant."""
        self.revision, self.revision_at = revision, sent_at

    @property
    def unchanged(self) -> Compare:
        """True in the store until the next job is put."""
        return Compare(self.ticket.key, Attribute.VALUE, Relation.EQUAL, b"%d" % self.count)

    @property
    def next_id(self) -> str:
        """Id of the next job. It is unique because the ticket is."""
        return f"{self.ticket.key.rsplit(b'/', 1)[1].decode()}-{self.count + 1:x}"


class Producer:
    """Puts jobs into one queue. Threads and tasks may share it.

    Args:
        backend: Sends the requests.
        keys: Keys of the queue.
        wall: Returns the seconds of the wall clock.
        capacity: Maximum number of jobs, not counting dead ones; None for no limit.
        window: Seconds for which deduplication keys are remembered.
    """

    def __init__(
        self,
        backend: Backend,
        keys: QueueKeys,
        wall: Callable[[], float],
        *,
        capacity: int | None = None,
        window: float = DEDUP_SECONDS,
    ) -> None:
        self._backend = backend
        self._keys = keys
        self._wall = wall
        self._capacity = capacity
        self._window = window
        self._waiting = WaitQueue(backend, election_rules(keys.producer_queue))
        self._idle_counters: list[PutCounter] = []

    async def put(self, job: NewJob, options: AcquireOptions) -> str:
        """Put a job. Returns its id once it is stored, or the id of the job that was put with the same key before.

        Raises:
            QueueFull: If there was no room before the deadline, or none at once if `options` say not to wait.
            OutcomeUnknown: If no answer came before the deadline. The job may have been put.
            CallTimeout: If the job was not put before the deadline.
            LeaseLost: If the session was closed, or the cluster's history was lost.
            HistoryLost, ForkedError, RequestRefused, ClosedError.
        """
        if self._capacity is None:
            return await with_session(self._backend, options, lambda session: self._put(session, job, options, ()))
        return await with_session(self._backend, options, lambda session: self._put_when_room(session, job, options))

    async def _put_when_room(self, session: Session, job: NewJob, options: AcquireOptions) -> str:
        """Wait for room, then put. Only the first waiting producer does so, and so the capacity is never exceeded."""
        if job.key is not None:
            # A duplicate needs no room: the job that fills the queue may be the very one that was put before.
            retrier = Retrier(self._backend, options.deadline, session)
            duplicate = self._job_put_before((await retrier.read(Get(self._keys.dedup_key(job.key)))).first)
            if duplicate is not None:
                return duplicate
        if not options.wait:
            # "Do not wait" means for room. Other producers that put at this moment are soon done, and are waited for.
            await self._wait_for_room(Retrier(self._backend, options.deadline, session), options)
        try:
            first = await self._waiting.take_with(session, b"", options._replace(wait=True), _FirstPlace)
        except (LockTimeout, CallTimeout) as late:
            raise self._full() from late.__cause__
        try:
            await self._wait_for_room(Retrier(self._backend, options.deadline, session), options)
            still_first = Compare(first.place.ticket.key, Attribute.CREATE, Relation.EQUAL, first.place.fence)
            return await self._put(session, job, options, (still_first,))
        finally:
            await self._backend.withdraw(first.place.ticket)

    async def _wait_for_room(self, retrier: Retrier, options: AcquireOptions) -> None:
        keys = self._keys
        count = Txn(then=tuple(Get(*all_of(each), count_only=True) for each in (keys.jobs, keys.dead)))
        targets = (WatchTarget(*all_of(keys.jobs), puts=False), WatchTarget(*all_of(keys.dead), deletes=False))
        while True:
            counted = await retrier.txn(count)
            if counted.range(0).count - counted.range(1).count < (self._capacity or 0):
                return
            if not options.wait:
                raise self._full()
            watch = self._backend.watch(targets, from_revision=counted.header.revision + 1)
            try:
                await watch.next(deadline=options.deadline, session=retrier.session)
            except Compacted:
                continue
            except CallTimeout as late:
                raise self._full() from late.__cause__
            finally:
                watch.close()

    def _full(self) -> QueueFull:
        return QueueFull(f"the queue {self._keys.queue!r} had no room in time", queue=self._keys.queue)

    async def _put(
        self, session: Session, job: NewJob, options: AcquireOptions, conditions: tuple[Compare, ...]
    ) -> str:
        counter = await self._get_counter(session, options)
        retrier = Retrier(self._backend, options.deadline, session)
        if self._backend.now() - counter.revision_at > RECENT_SECONDS:
            sent_at = self._backend.now()
            current = await retrier.read(Get(counter.ticket.key, keys_only=True))
            counter.set_revision(current.header.revision, sent_at)
        expired: KeyValue | None = None  # the deduplication key, if it is there and has expired
        while True:
            sent_at, job_id = self._backend.now(), counter.next_id
            result, repeated = await retrier.resolve(self._request(counter, job, conditions, expired))
            if result.succeeded or _counted(result, counter.count + 1):
                counter.count += 1
                counter.set_revision(result.header.revision, sent_at)
                if result.succeeded and job.key is not None:
                    await self._delete_expired(result.range(len(result.results) - 1).items, retrier)
                self._idle_counters.append(counter)
                return job_id
            found = None if job.key is None else result.range(1).first
            if found is not None and _counted(result, counter.count) and found != expired:
                duplicate = self._job_put_before(found)
                if duplicate is None:
                    expired = found
                    continue  # The next attempt replaces the expired key.
                if not repeated:
                    # After a repeated request the counter is not used again: an attempt that is still on its way could
                    # put the job when the deduplication key has expired.
                    self._idle_counters.append(counter)
                return duplicate
            if repeated and not _counted(result, counter.count):
                raise OutcomeUnknown("the lease of the producer ended before it was known whether the job was put")
            raise PlaceLost

    def _job_put_before(self, dedup_key: KeyValue | None) -> str | None:
        """Id of the job that was put with this deduplication key; None if there is none or the key has expired."""
        found = None if dedup_key is None else _parse_dedup(dedup_key.value)
        return None if found is None or found[1] <= milliseconds(self._wall()) else found[0]

    async def _get_counter(self, session: Session, options: AcquireOptions) -> PutCounter:
        """A counter that exists in the store and that no other call uses until it is back in `_idle_counters`."""
        while True:
            try:
                counter = self._idle_counters.pop()
            except IndexError:  # not `while self._idle_counters`: another thread may take the last one in between
                break
            if counter.ticket.session is session:
                return counter
        ticket = self._backend.ticket(session, self._keys.put_counters)
        try:
            counter = PutCounter(ticket)
            sent_at = self._backend.now()
            created = await Retrier(self._backend, options.deadline, session).claim(
                ticket, Txn((missing(ticket.key),), (Put(ticket.key, b"0", session.lease),))
            )
            counter.set_revision(created.header.revision, sent_at)
            self._backend.hold(ticket, counter)
            return counter
        except BaseException:
            await self._backend.withdraw(ticket)
            raise

    def _request(
        self, counter: PutCounter, job: NewJob, conditions: tuple[Compare, ...], expired: KeyValue | None
    ) -> Txn:
        """The transaction that puts a job. If it does nothing, it returns the count and the deduplication key."""
        keys = self._keys
        due = None if job.due is None else milliseconds(job.due)
        entry = QueueEntry(counter.next_id, job.priority, counter.revision, due=due or 0)
        if job.due is None:
            put_entry = Put(keys.ready_key(entry), entry.encode_ready())
        else:
            put_entry = Put(keys.delayed_key(job.due, entry.job), replace(entry, slot_revision=0).encode())
        raise_count = Put(counter.ticket.key, b"%d" % (counter.count + 1), ignore_lease=True)
        compares: tuple[Compare, ...] = (counter.unchanged, *conditions)
        then: tuple[Op, ...] = (raise_count, Put(keys.job_key(entry.job), job.content.encode()), put_entry)
        otherwise: tuple[Op, ...] = (Get(counter.ticket.key),)
        if job.task is not None:
            then += (Put(keys.task_key(job.task), entry.job.encode()),)
        if job.key is not None:
            now, expiries = self._wall(), keys.dedup_expiries
            until = milliseconds(now + self._window)
            some_expired = Get(expiries, expiries + b"%016x" % milliseconds(now), limit=EXPIRED_KEYS_DELETED)
            dedup_key = keys.dedup_key(job.key)
            revision = 0 if expired is None else expired.mod_revision
            compares += (Compare(dedup_key, Attribute.MOD, Relation.EQUAL, revision),)
            value = json.dumps({"job": entry.job, "until": until}, separators=(",", ":")).encode()
            then += (Put(dedup_key, value), Put(keys.dedup_expiry_key(until, job.key)), some_expired)
            otherwise += (Get(dedup_key),)
        return Txn(compares, then, otherwise)

    async def _delete_expired(self, expiries: Sequence[KeyValue], retrier: Retrier) -> None:
        """Delete deduplication keys that have expired. Errors are ignored, because the job itself has been put."""
        deletions = []
        for expiry in expiries:
            dedup_key = self._keys.dedup_key_of(expiry.key)
            # One transaction wrote both keys, so they have the same revision unless the key was used again since.
            unchanged = Compare(dedup_key, Attribute.MOD, Relation.EQUAL, expiry.mod_revision)
            deletions.append(Txn((unchanged,), (Delete(dedup_key), Delete(expiry.key)), (Delete(expiry.key),)))
        if deletions:
            with contextlib.suppress(CoordError):
                await retrier.txn(Txn(then=tuple(deletions)))


def _counted(result: TxnResult, count: int) -> bool:
    """True if an attempt that did nothing found this count: one more than before if an earlier one put the job."""
    found = result.range(0).first
    return found is not None and found.value == b"%d" % count


def _parse_dedup(stored: bytes) -> tuple[str, int] | None:
    """The job that was put with a deduplication key, and when the key expires."""
    try:
        fields: Any = json.loads(stored)
        return str(fields["job"]), int(fields["until"])
    except PARSE_ERRORS:
        return None


# --- Taking


@dataclass(frozen=True, slots=True)
class ClaimedJob:
    """A job that a consumer has.

    Attributes:
        place: The claim, a key on the consumer's lease, and its fencing token.
        entry: The job's position in the queue, with this try counted.
        content: What was put.
    """

    place: Ownership
    entry: QueueEntry
    content: Content


class Consumer:
    """Takes jobs from one queue. Threads and tasks may share it.

    Args:
        backend: Sends the requests.
        head: Reads the head of the queue.
        max_tries: How often a job may be taken before it is dead; None for no limit.
        wall: Returns the seconds of the wall clock. Only due times are compared with it.
    """

    def __init__(self, backend: Backend, head: QueueHead, max_tries: int | None, wall: Callable[[], float]) -> None:
        self._backend = backend
        self._head = head
        self.keys: Final = head.keys
        self.maintenance: Final = QueueMaintenance(head, max_tries)
        self._wall = wall
        self._waiting = WaitQueue(backend, election_rules(head.keys.consumer_queue))
        self._last_page: HeadPage | None = None  # may be outdated; transactions compare what matters
        self._claiming: set[bytes] = set()  # keys of the tickets whose `take` has sent a claim

    async def take(self, options: AcquireOptions, make: Callable[[ClaimedJob], J]) -> J:
        """Take the first job, waiting for one if necessary, and return `make(claimed)`.

        The returned object owns the claim: the job returns to the queue when the object is collected. If this raises,
        no job stays taken.

        Raises:
            QueueEmpty: If no job came before the deadline, or there is none at once if `options` say not to wait.
            CallTimeout: If the server did not answer before the deadline.
            LeaseLost: If the session was closed, or the cluster's history was lost.
            HistoryLost, ForkedError, RequestRefused, ClosedError.
        """
        return await with_session(self._backend, options, lambda session: self._take_with(session, options, make))

    async def _take_with(self, session: Session, options: AcquireOptions, make: Callable[[ClaimedJob], J]) -> J:
        ticket = self._backend.ticket(session, self.keys.claims)
        retrier = Retrier(self._backend, options.deadline, session)
        try:
            claimed = await self._take_available(ticket, self._last_page, retrier)
            if not isinstance(claimed, ClaimedJob):
                if not options.wait:
                    raise self._empty()
                claimed = await self._wait_for_job(ticket, options)
            session.check()
            job = make(claimed)
            self._backend.hold(ticket, job)
            return job
        except BaseException as error:
            try:
                if isinstance(error, SHUTDOWN) and ticket.key in self._claiming:
                    await self._undo_claim(ticket)
            finally:
                await self._backend.withdraw(ticket)
            raise
        finally:
            self._claiming.discard(ticket.key)

    async def _undo_claim(self, ticket: Ticket) -> None:
        """Return the job that an interrupted `take` may have claimed, so that the try does not count."""
        retrier = Retrier(self._backend, self._backend.now() + UNDO_SECONDS, ticket.session)
        try:
            # Deleting a key that never exists makes this a write, which is applied after a claim still in progress.
            found = await retrier.txn(Txn(then=(Get(ticket.key), Delete(ticket.key + b"/"))))
            claimed = await self._taken_before(ticket, found, retrier)
            if claimed is not None:
                completion = JobCompletion(self._backend, self.maintenance, claimed, self._wall)
                await completion.nack(0, "", retrier.deadline, counts=False)
        except (CoordError, PlaceLost) as error:
            logger.debug("an interrupted take from the queue %r may count as a try: %r", self.keys.queue, error)

    def _empty(self) -> QueueEmpty:
        return QueueEmpty(f"no job came to the queue {self.keys.queue!r} in time", queue=self.keys.queue)

    async def _take_available(self, ticket: Ticket, page: HeadPage | None, retrier: Retrier) -> ClaimedJob | HeadPage:
        """Take the first job. Returns a page of the queue if there is none.

        `page` may be outdated: the jobs that it shows are tried, but if it shows none the head is read again.

        When many jobs are due at once, each call makes one batch of them ready before it takes a job. If it did so with
        all of them, no consumer would get a job in time when thousands are due at midnight. If it did so only when no
        other job is ready, due jobs could wait for ever.
        """
        if page is None or not page.first_jobs or not page.gate_open:
            page = await self._head.read(retrier)
        moved = False
        while True:
            if self.maintenance.has_orphans(page):
                page = await self.maintenance.return_orphans(retrier)
            elif self._is_due(page) and not (moved and page.may_have_job):
                page, moved = await self.maintenance.move_due(self._wall_milliseconds(), retrier), True
            elif page.gate_condition_met and not page.gate_open:
                page = self._head.parse_page(await retrier.txn(self._head.open_gate_txn(page)))
            elif page.first_jobs and page.gate_open:
                taken = await self._try_jobs(ticket, page, retrier)
                if isinstance(taken, ClaimedJob):
                    return taken
                page = taken
            elif page.more and page.gate_open:
                page = await self._head.read(retrier)
            else:
                return page

    def _is_due(self, page: HeadPage) -> bool:
        return page.first_due is not None and page.first_due <= self._wall_milliseconds()

    def _wall_milliseconds(self) -> int:
        return int(self._wall() * 1000)

    async def _try_jobs(self, ticket: Ticket, page: HeadPage, retrier: Retrier) -> ClaimedJob | HeadPage:
        """Take one of the first jobs of a page. Returns the current page if all of them are gone."""
        request = self._head.take_txn(ticket.key, ticket.session.lease, page)
        self._claiming.add(ticket.key)
        result = await retrier.claim(ticket, request)
        self._last_page = current = self._head.parse_page(result)
        if not result.succeeded:
            return await self._taken_before(ticket, result, retrier) or current
        taken = self._head.parse_taken(page, result)
        if taken is None:
            return current
        return await self._claimed(ticket, taken, retrier)

    async def _taken_before(self, ticket: Ticket, result: TxnResult, retrier: Retrier) -> ClaimedJob | None:
        """The job that an earlier attempt took, if its answer was lost."""
        claim = result.range(0).first
        if claim is None:
            return None
        job = claim.value.decode("utf-8", "replace")
        found = await retrier.txn(Txn(then=(Get(self.keys.taken_key(job)), Get(self.keys.job_key(job)))))
        stored_entry, stored_content = found.range(0).first, found.range(1).first
        parsed = None if stored_entry is None else parse_entry(stored_entry.value)
        entry = QueueEntry(job) if parsed is None else parsed[0]
        content = None if stored_content is None else parse_content(stored_content.value)
        return await self._claimed(ticket, TakenJob(entry, content, claim.create_revision), retrier)

    async def _claimed(self, ticket: Ticket, taken: TakenJob, retrier: Retrier) -> ClaimedJob:
        if taken.content is not None:
            return ClaimedJob(Ownership(ticket, taken.fence), taken.entry, taken.content)
        job = taken.entry.job
        logger.warning("the job %r of the queue %r has no content and is removed", job, self.keys.queue)
        still_claimed = Compare(ticket.key, Attribute.CREATE, Relation.EQUAL, taken.fence)
        await retrier.txn(Txn((still_claimed,), (Delete(self.keys.taken_key(job)), Delete(ticket.key))))
        raise PlaceLost

    async def _wait_for_job(self, ticket: Ticket, options: AcquireOptions) -> ClaimedJob:
        """Join the waiting consumers, and take a job when this one is the first of them."""
        try:
            first = await self._waiting.take(b"", options, _FirstPlace)
        except LockTimeout as late:
            raise self._empty() from late.__cause__
        try:
            session = first.place.ticket.session
            retrier = Retrier(self._backend, options.deadline, session)
            taken = await self._take_available(ticket, None, retrier)
            while not isinstance(taken, ClaimedJob):
                page = await self._wait_for_change(taken, session, options)
                taken = await self._take_available(ticket, page, retrier)
            return taken
        finally:
            await self._backend.withdraw(first.place.ticket)

    async def _wait_for_change(self, page: HeadPage, session: Session, options: AcquireOptions) -> HeadPage | None:
        """Wait until there may be a job. Returns the page with it if the events tell enough, otherwise None."""
        targets = [WatchTarget(*all_of(prefix), deletes=False) for prefix in (self.keys.ready, self.keys.delayed)]
        targets.append(WatchTarget(*all_of(self.keys.taken), puts=False))
        targets.extend(WatchTarget(key, deletes=False) for key in self._head.watched_keys)
        watch = self._backend.watch(targets, from_revision=page.revision + 1)
        first_due = page.first_due
        try:
            while True:
                until = self._wait_until(first_due, options.deadline)
                try:
                    batch = await watch.next(deadline=until, session=session)
                except Compacted:
                    return None
                except CallTimeout as late:
                    if options.deadline is not None and self._backend.now() >= options.deadline:
                        raise self._empty() from late.__cause__
                    return None  # A delayed job is due.
                puts = [event.item.key for event in batch.events if event.kind is EventKind.PUT]
                dues = [first_due, *map(self.keys.parse_due, puts)]
                first_due = min((due for due in dues if due is not None), default=None)
                if any(event.item.key in self._head.watched_keys for event in batch.events):
                    return None
                ready = [event for event in batch.events if event.item.key.startswith(self.keys.ready)]
                if ready:
                    return self._page_with(page, ready, batch.revision)
                if self._orphaned_job(batch):
                    return None
        finally:
            watch.close()

    def _wait_until(self, first_due: int | None, deadline: float | None) -> float | None:
        """The deadline, or the instant at which the first delayed job is due if that is earlier."""
        if first_due is None:
            return deadline
        until = self._backend.now() + max(0.0, first_due / 1000 - self._wall()) + DUE_MARGIN_SECONDS
        return until if deadline is None else min(until, deadline)

    def _page_with(self, page: HeadPage, ready: list[WatchEvent], revision: int) -> HeadPage | None:
        """The page of an empty queue after these jobs became ready; None if it must be read to know the first one."""
        item = ready[0].item
        entry = parse_ready(self.keys, item)
        if not page.gate_open or len(ready) > 1 or item.value or entry is None:
            return None
        return replace(page, revision=revision, first_jobs=(ReadyJob(entry, item.create_revision),), size=1)

    def _orphaned_job(self, batch: WatchBatch) -> bool:
        """True if claims were deleted without their jobs. A consumer that completes a job deletes both together."""
        deleted = [event.item.key for event in batch.events if event.kind is EventKind.DELETE]
        jobs = sum(key.startswith(self.keys.taken_jobs) for key in deleted)
        return jobs < sum(key.startswith(self.keys.claims) for key in deleted)


# --- Completing


class JobCompletion:
    """Completes one job, or returns it to the queue.

    Args:
        backend: Sends the requests.
        maintenance: Decides where a job goes that returns.
        claimed: The job.
        wall: Returns the seconds of the wall clock.
        hold: Seconds for which the consumer may have the job; None for as long as it lives.

    Attributes:
        hold_until: Instant of the backend's clock until which the consumer may have the job.
    """

    def __init__(
        self,
        backend: Backend,
        maintenance: QueueMaintenance,
        claimed: ClaimedJob,
        wall: Callable[[], float],
        hold: float | None = None,
    ) -> None:
        self._backend = backend
        self._keys = maintenance.keys
        self._maintenance = maintenance
        self._wall = wall
        self.claimed = claimed
        self.hold = hold
        self.hold_until = float("inf")
        self._unanswered = set[str]()  # "ack" or "nack", if it was sent, got no answer and may have happened

    async def ack(self, deadline: float | None) -> bool:
        """Delete the job, because it is done. Returns False if it was lost before.

        Raises:
            OutcomeUnknown: If no answer came before the deadline. The call may be repeated.
            CallTimeout: If the job was not deleted before the deadline. The call may be repeated.
            RequestRefused, HistoryLost, ClosedError.
        """
        ops = delete_job_ops(self._keys, self.claimed.entry.job, self.claimed.content)
        return await self._complete("ack", ops, deadline, is_done=lambda job: not job.items)

    async def nack(self, delay: float, reason: str, deadline: float | None, *, counts: bool = True) -> bool:
        """Return the job to its place, `delay` seconds later, or to the dead jobs. Returns False if it was lost before.

        Unless the try `counts`, the job returns as if it had not been taken.

        Raises:
            OutcomeUnknown, CallTimeout, RequestRefused, HistoryLost, ClosedError: See `ack`.
        """
        entry = self.claimed.entry
        if counts:
            put_back = self._maintenance.return_op(entry, reason)
        else:
            entry = replace(entry, tries=entry.tries - 1)
            put_back = Put(self._keys.ready_key(entry), entry.encode_ready())
        ops: tuple[Op, ...] = (put_back, Put(self._keys.returned))
        if delay and put_back.key == self._keys.ready_key(entry):
            ops = (Put(self._keys.delayed_key(self._wall() + delay, entry.job), entry.encode()),)
        # If the claim is gone, the job returns or has returned by itself, as it should.
        return await self._complete("nack", ops, deadline, is_done=lambda _job: True)

    async def _complete(
        self, action: str, ops: tuple[Op, ...], deadline: float | None, *, is_done: Callable[[RangeResult], bool]
    ) -> bool:
        """Delete the claim together with `ops`.

        If the claim is gone after an attempt without an answer, `is_done` decides by the job's content whether that
        attempt succeeded: a job that is done has none any more, one that was lost still has it.
        """
        ticket, job = self.claimed.place.ticket, self.claimed.entry.job
        request = Txn(
            (Compare(ticket.key, Attribute.CREATE, Relation.EQUAL, self.claimed.place.fence),),
            (Delete(ticket.key), Delete(self._keys.taken_key(job)), *ops),
            (Get(self._keys.job_key(job), keys_only=True),),
        )
        sent = self._backend.now()
        try:
            result, repeated = await Retrier(self._backend, deadline, ticket.session).resolve(request)
        except LeaseLost:
            return False
        except OutcomeUnknown:
            self._unanswered.add(action)
            raise
        done = result.succeeded or ((repeated or action in self._unanswered) and is_done(result.range(0)))
        if done:
            self._backend.spent(ticket, sent=sent)
        return done


def delete_job_ops(keys: QueueKeys, job: str, content: Content) -> tuple[Op, ...]:
    """Delete the content of a job, and its task name unless a later job has taken that over."""
    task = content.metadata.get("named")
    if not isinstance(task, str) or not task:
        return (Delete(keys.job_key(job)),)
    task_key = keys.task_key(task)
    names_this_job = Compare(task_key, Attribute.VALUE, Relation.EQUAL, job.encode())
    return (Delete(keys.job_key(job)), Txn((names_this_job,), (Delete(task_key),)))


# --- Maintenance


class QueueMaintenance:
    """Returns the jobs of lost consumers to the queue, and makes delayed jobs ready when they are due.

    Args:
        head: Reads the head of the queue.
        max_tries: How often a job may be taken before it is dead; None for no limit.
    """

    def __init__(self, head: QueueHead, max_tries: int | None) -> None:
        self._head = head
        self.keys: Final = head.keys
        self.max_tries = max_tries
        # Usually there are as many taken jobs as claims. There are more if another program has written keys among them.
        self._expected_surplus = 0
        self._reported: set[bytes] = set()

    def has_orphans(self, page: HeadPage) -> bool:
        """True if the consumer of a taken job is gone.

        A job is marked as taken in the same transaction that creates or deletes its claim. So their numbers only differ
        if a claim was deleted alone: its lease ended, or it was withdrawn.
        """
        return page.taken_count - page.claim_count != self._expected_surplus

    async def return_orphans(self, retrier: Retrier) -> HeadPage:
        """Return all taken jobs that have no claim, and read the head again.

        Raises:
            CallTimeout, LeaseLost, RequestRefused, HistoryLost, ClosedError.
        """
        keys = self.keys
        reads = (Get(*all_of(keys.taken_jobs)), Get(*all_of(keys.claims + b"/"), keys_only=True))
        found = await retrier.txn(Txn(then=reads))
        taken, existing_claims = found.range(0).items, {item.key for item in found.range(1).items}
        moves = list(self._orphan_moves(taken, existing_claims))
        page = None
        batch_size = self._head.batch_size
        for start in range(0, len(moves), batch_size):
            page = await self._move(moves[start : start + batch_size], retrier, returned=True)
        if page is None:
            self._expected_surplus = len(taken) - len(existing_claims)
            page = await self._head.read(retrier)
        return page

    def _orphan_moves(self, taken: Sequence[KeyValue], existing_claims: set[bytes]) -> Iterator[Txn]:
        for item in taken:
            parsed = parse_entry(item.value)
            if parsed is None or not isinstance(parsed[1].get("by"), str):
                self._report_foreign(item.key)
                continue
            entry, fields = parsed
            claim = self.keys.claim_key(fields["by"])
            if claim not in existing_claims:
                conditions = (_unchanged(item), missing(claim))
                yield Txn(conditions, (Delete(item.key), self.return_op(entry, "its consumer was gone")))

    def return_op(self, entry: QueueEntry, reason: str) -> Put:
        """The write that returns a taken job: to its place in the queue, or to the dead jobs after its last try."""
        if self.max_tries is not None and entry.tries >= self.max_tries:
            return Put(self.keys.dead_key(entry.job), entry.encode(reason=reason))
        return Put(self.keys.ready_key(entry), entry.encode_ready())

    async def move_due(self, now: int, retrier: Retrier) -> HeadPage:
        """Make ready the first batch of jobs that are due at `now`, in wall clock milliseconds; read the head again.

        A job that was put with a delay joins the queue now. One that was given back with a delay returns to its place.

        Raises:
            CallTimeout, LeaseLost, RequestRefused, HistoryLost, ClosedError.
        """
        keys = self.keys
        due_range = Get(keys.delayed, keys.delayed + b"%016x" % (now + 1), limit=self._head.batch_size)
        found = await retrier.txn(Txn(then=(due_range,)))
        items = found.range(0).items
        moves, returned = [], False
        for item in items:
            parsed = parse_entry(item.value)
            if parsed is None:
                self._report_foreign(item.key)
                moves.append(Txn((_unchanged(item),), (Delete(item.key),)))
                continue
            entry = parsed[0]
            if entry.order:
                returned = True
            else:
                entry = replace(entry, slot_revision=found.header.revision)
            put_ready = Put(keys.ready_key(entry), entry.encode_ready())
            moves.append(Txn((_unchanged(item),), (Delete(item.key), put_ready)))
        if not moves:
            return await self._head.read(retrier)
        # If another consumer has moved this batch already, nothing is written. Otherwise `returned` would be written
        # once more, which makes the pages of all consumers worthless.
        return await self._move(moves, retrier, returned=returned, conditions=(_unchanged(items[0]),))

    async def _move(
        self, moves: list[Txn], retrier: Retrier, *, returned: bool, conditions: tuple[Compare, ...] = ()
    ) -> HeadPage:
        mark_returned: tuple[Op, ...] = (Put(self.keys.returned),) if returned else ()
        reads = self._head.read_ops()
        return self._head.parse_page(await retrier.txn(Txn(conditions, (*moves, *mark_returned, *reads), reads)))

    def _report_foreign(self, key: bytes) -> None:
        if key not in self._reported:
            self._reported.add(key)
            logger.warning("the key %r in the queue %r is not a job", key, self.keys.queue)


def _unchanged(item: KeyValue) -> Compare:
    return Compare(item.key, Attribute.MOD, Relation.EQUAL, item.mod_revision)
