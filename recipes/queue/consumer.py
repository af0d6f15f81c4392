"""Takes jobs from a queue.

One transaction takes the first job and creates a claim on the consumer's lease. If there is no job, the consumer joins
a wait queue, like the waiters of a lock. Only the first waiter watches for jobs, so a new job wakes one consumer no
matter how many are idle. The others only check now and then that the first one is not stuck.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import closing
from typing import Final, TypeVar

from coord._core.backend import Backend, Session, Ticket, WatchTarget
from coord._core.model import EventKind, KeyValue, TxnResult, WatchBatch, WatchEvent
from coord.errors import CallTimeout, Compacted, CoordError, WaitTimeout
from coord.ops import Delete, Get, Txn
from coord.recipes._base.fencing import owns
from coord.recipes._base.keys import all_of
from coord.recipes._base.retry import Retrier
from coord.recipes._base.wait_queue import Ownership, PositionLost, Turn, with_session
from coord.recipes._base.waiting import AcquireOptions
from coord.recipes.queue.claim import Claim
from coord.recipes.queue.cursor import Cursor
from coord.recipes.queue.head import HeadPage, QueueHead, ReadyJob
from coord.recipes.queue.requeue import Requeuer
from coord.recipes.queue.standby import Standby
from coord.recipes.queue.storage import QueueEntry, parse_content, parse_entry, parse_ready

logger = logging.getLogger("coord.queue")
J = TypeVar("J")

UNDO_SECONDS: Final = 1.0
"""How long a `take` that has timed out or was interrupted may spend on undoing its claim."""

DUE_MARGIN_SECONDS: Final = 0.001
"""Added to the wait for a delayed job, because due times are stored in whole milliseconds."""


class Consumer:
    """Takes jobs from one queue. Thread-safe.

    Args:
        backend: Sends the requests of a take.
        head: Reads the head of the queue.
        requeuer: Returns jobs to the queue.
        lasting: Settles jobs and undoes claims, if `backend` belongs to a background task and stops with it.
    """

    def __init__(self, backend: Backend, head: QueueHead, requeuer: Requeuer, lasting: Backend | None = None) -> None:
        self._backend = backend
        self._lasting = lasting or backend
        self._head = head
        self._keys = head.keys
        self._requeuer = requeuer
        self._standby = Standby(backend, head, requeuer)
        self._idle_cursors: list[Cursor] = []

    async def take(self, options: AcquireOptions, make_job: Callable[[Claim], J]) -> J:
        """Take the first job, waiting if necessary, and return ``make_job(claim)``.

        The result owns the claim: the job is requeued if the result is garbage-collected. If this method raises, no job
        remains claimed.

        Raises:
            WaitTimeout, CallTimeout: If no job was taken in time.
        """
        return await with_session(self._backend, options, lambda session: self._take_with(session, options, make_job))

    async def _take_with(self, session: Session, options: AcquireOptions, make_job: Callable[[Claim], J]) -> J:
        retrier, cursor = options.retrier(self._backend, session), self._cursor(session)
        ticket = self._backend.ticket(session, self._keys.claims)
        try:
            page = cursor.page if cursor.is_fresh(self._backend.now()) else None
            claim = await self._take_available(ticket, cursor, page, retrier)
            if not isinstance(claim, Claim):
                if not options.wait:
                    raise WaitTimeout("the call would block")
                claim = await self._wait_for_job(ticket, cursor, options, retrier)
            session.check()
            job = make_job(claim)
            self._backend.hold(ticket, job)
        except BaseException:
            try:
                if cursor.pending is not None:
                    await self._undo_claim(ticket, cursor.pending)
            finally:
                await self._backend.withdraw(ticket)
            raise
        cursor.pending = None
        self._idle_cursors.append(cursor)
        return job

    def _cursor(self, session: Session) -> Cursor:
        """Return the cursor of the latest take, or a new one. Concurrent calls act as separate consumers."""
        while True:
            try:
                cursor = self._idle_cursors.pop()
            except IndexError:  # another thread may pop the last one after any check
                return Cursor(session)
            if cursor.is_current(session, self._backend.now()):
                return cursor

    async def _undo_claim(self, ticket: Ticket, job: ReadyJob) -> None:
        """Requeue the job that a failed `take` may have claimed. Only deleting the claim would count an attempt."""
        try:
            await Retrier(self._lasting, self._backend.now() + UNDO_SECONDS).txn(self._head.undo_txn(ticket.key, job))
        except CoordError as error:
            logger.debug("a failed take from queue %r may count as an attempt: %r", self._keys.queue, error)

    async def _take_available(
        self, ticket: Ticket, cursor: Cursor, page: HeadPage | None, retrier: Retrier
    ) -> Claim | HeadPage:
        """Take the first job, starting from a possibly stale page. Return the current page if there is no job.

        Each call makes at most one batch of due jobs ready before it takes one. Moving all of them would time out when
        thousands are due at midnight, and moving them only when nothing else is ready would starve them.
        """
        if page is None or not page.first_jobs or not page.gate_open:
            page = await self._head.read(retrier)
        moved = False
        while True:
            if self._requeuer.has_orphans(page):
                page = await self._requeuer.requeue_orphans(retrier)
            elif self._requeuer.is_due(page) and not (moved and page.may_have_job):
                page, moved = await self._requeuer.move_due(retrier), True
            elif not page.may_have_job:
                return page
            elif page.gate_can_open:
                page = await self._head.open_gate(page, retrier)
            elif not page.first_jobs:
                page = await self._head.read(retrier)
            elif isinstance(result := await self._try_claim(ticket, cursor, page, retrier), Claim):
                return result
            else:
                page = result

    async def _try_claim(self, ticket: Ticket, cursor: Cursor, page: HeadPage, retrier: Retrier) -> Claim | HeadPage:
        """Claim one of the first jobs of a page. If that fails, return a page with the current jobs."""
        position = cursor.choose(page, ticket.key, self._backend.now())
        job = cursor.pending = page.first_jobs[position]
        request = self._head.take_txn(ticket.key, ticket.session.lease, page, job)
        if contended := cursor.spread > 1:  # jobs in the response save a request, but only if the claim fails
            request = request._replace(otherwise=(*request.otherwise, self._head.read_jobs()))
        result = await retrier.claim(ticket, request)
        if result.succeeded:
            cursor.won(page, position)
            content = result.range(len(result.results) - 1).first
            return await self._claim(Ownership(ticket, result.header.revision), job.taken, content, retrier)
        if (claim := await self._recover_claim(ticket, result, retrier)) is not None:
            cursor.page = None
            return claim
        cursor.pending = None
        if not result.range(1).count:
            cursor.lost(page)
            if contended:
                # Store it first. `choose` would otherwise treat it as a complete read and reset the page's age.
                page = cursor.page = self._head.with_jobs(page, result)
                if page.first_jobs:
                    return page
        return await self._head.read(retrier)

    async def _recover_claim(self, ticket: Ticket, result: TxnResult, retrier: Retrier) -> Claim | None:
        """Return the claim that an earlier request created, if its response was lost."""
        if (key := result.range(0).first) is None:
            return None
        job = key.value.decode("utf-8", "replace")
        found = await retrier.txn(Txn(then=(Get(self._keys.taken_key(job)), Get(self._keys.job_key(job)))))
        stored = found.range(0).first
        parsed = None if stored is None else parse_entry(stored.value)
        entry = QueueEntry(job) if parsed is None else parsed[0]
        return await self._claim(Ownership(ticket, key.create_revision), entry, found.range(1).first, retrier)

    async def _claim(
        self, ownership: Ownership, entry: QueueEntry, content: KeyValue | None, retrier: Retrier
    ) -> Claim:
        if content is not None:
            return Claim(self._lasting, self._requeuer, ownership, entry, parse_content(content.value))
        logger.warning("removing job %r from queue %r because it has no content", entry.job, self._keys.queue)
        still_claimed = owns(ownership.ticket.key, ownership.fence)
        await retrier.txn(
            Txn((still_claimed,), (Delete(self._keys.taken_key(entry.job)), Delete(ownership.ticket.key)))
        )
        raise PositionLost

    async def _wait_for_job(self, ticket: Ticket, cursor: Cursor, options: AcquireOptions, retrier: Retrier) -> Claim:
        """Wait to become the first idle consumer, then wait for a job."""
        turn = await self._standby.take_with(ticket.session, b"", options, Turn)
        try:
            result = await self._take_available(ticket, cursor, None, retrier)
            while not isinstance(result, Claim):
                page = await self._wait_for_change(result, retrier)
                result = await self._take_available(ticket, cursor, page, retrier)
            return result
        finally:
            await self._backend.withdraw(turn.ownership.ticket)

    async def _wait_for_change(self, page: HeadPage, retrier: Retrier) -> HeadPage | None:
        """Wait until a job may be available. Return the new page if the events determine it, otherwise None."""
        keys, first_due = self._keys, page.first_due
        targets = [WatchTarget(*all_of(prefix), deletes=False) for prefix in (keys.ready, keys.delayed)]
        targets += [WatchTarget(*all_of(keys.taken), puts=False), *map(WatchTarget, self._head.gate_keys)]
        with closing(self._backend.watch(targets, from_revision=page.revision + 1)) as watch:
            while True:
                try:
                    until = self._wake_at(first_due, retrier.deadline)
                    batch = await watch.next(deadline=until, session=retrier.session)
                except Compacted:
                    return None
                except CallTimeout:
                    if retrier.deadline is not None and self._backend.now() >= retrier.deadline:
                        raise
                    return None  # a delayed job is due
                dues = [first_due, *(keys.parse_due(e.item.key) for e in batch.events if e.kind is EventKind.PUT)]
                first_due = min((due for due in dues if due is not None), default=None)
                if any(event.item.key in self._head.gate_keys for event in batch.events):
                    return None
                if ready := [event for event in batch.events if event.item.key.startswith(keys.ready)]:
                    return self._page_with(page, ready, batch.revision)
                if self._orphaned_job(batch):
                    return None

    def _wake_at(self, first_due: int | None, deadline: float | None) -> float | None:
        """Return the deadline or the due time of the first delayed job, whichever is earlier."""
        if first_due is None:
            return deadline
        until = self._backend.now() + max(0.0, first_due / 1000 - self._requeuer.wall_clock()) + DUE_MARGIN_SECONDS
        return until if deadline is None else min(until, deadline)

    def _page_with(self, page: HeadPage, ready: list[WatchEvent], revision: int) -> HeadPage | None:
        """Return the page of an empty queue after one new job was enqueued; None in any other case."""
        item = ready[0].item
        entry = parse_ready(self._keys, item)
        if not page.gate_open or len(ready) > 1 or item.value or entry is None:
            return None
        return page._replace(revision=revision, first_jobs=(ReadyJob(entry, item.create_revision),), size=1)

    def _orphaned_job(self, batch: WatchBatch) -> bool:
        """Return whether a claim was deleted without its job. A consumer that settles a job deletes both."""
        deleted = [event.item.key for event in batch.events if event.kind is EventKind.DELETE]
        jobs = sum(key.startswith(self._keys.taken_jobs) for key in deleted)
        return jobs < sum(key.startswith(self._keys.claims) for key in deleted)
