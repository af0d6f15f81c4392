"""Takes jobs from a queue.

One transaction takes the first job and creates a claim on the consumer's lease. If there is no job, the consumer joins
a wait queue, like the waiters of a lock. Only the first waiter watches for jobs, so a new job wakes one consumer no
matter how many are idle. There is no polling.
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
from coord.recipes._base.failures import SHUTDOWN
from coord.recipes._base.fencing import owns
from coord.recipes._base.keys import all_of
from coord.recipes._base.retry import Retrier
from coord.recipes._base.wait_queue import Ownership, PlaceLost, Turn, WaitQueue, election_rules, with_session
from coord.recipes._base.waiting import AcquireOptions
from coord.recipes.queue.claim import Claim
from coord.recipes.queue.head import HeadPage, QueueHead, ReadyJob
from coord.recipes.queue.requeue import Requeuer
from coord.recipes.queue.storage import QueueEntry, parse_content, parse_entry, parse_ready

logger = logging.getLogger("coord.queue")
J = TypeVar("J")

UNDO_SECONDS: Final = 1.0
"""How long an interrupted `take` may delay shutdown in order to requeue its job."""

DUE_MARGIN_SECONDS: Final = 0.001
"""Added to the wait for a delayed job, because due times are stored in whole milliseconds."""


class Consumer:
    """Takes jobs from one queue. Thread-safe."""

    def __init__(self, backend: Backend, head: QueueHead, requeuer: Requeuer) -> None:
        self._backend = backend
        self._head = head
        self._keys = head.keys
        self._requeuer = requeuer
        self._waiting = WaitQueue(backend, election_rules(head.keys.consumer_queue))
        self._last_page: HeadPage | None = None  # may be stale; the transaction verifies it
        self._claiming: set[bytes] = set()  # tickets for which a claim has been sent

    async def take(self, options: AcquireOptions, make_job: Callable[[Claim], J]) -> J:
        """Take the first job, waiting if necessary, and return ``make_job(claim)``.

        The result owns the claim: the job is requeued if the result is garbage-collected. If this method raises, no job
        remains claimed.

        Raises:
            WaitTimeout, CallTimeout: If no job was taken in time.
        """
        return await with_session(self._backend, options, lambda session: self._take_with(session, options, make_job))

    async def _take_with(self, session: Session, options: AcquireOptions, make_job: Callable[[Claim], J]) -> J:
        retrier = options.retrier(self._backend, session)
        ticket = self._backend.ticket(session, self._keys.claims)
        try:
            claim = await self._take_available(ticket, self._last_page, retrier)
            if not isinstance(claim, Claim):
                if not options.wait:
                    raise WaitTimeout("the call would block")
                claim = await self._wait_for_job(ticket, options)
            session.check()
            job = make_job(claim)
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
        """Requeue the job that an interrupted `take` may have claimed, so that the attempt does not count."""
        retrier = Retrier(self._backend, self._backend.now() + UNDO_SECONDS, ticket.session)
        try:
            # Deleting a nonexistent key makes this a write, which is applied after any claim in progress.
            found = await retrier.txn(Txn(then=(Get(ticket.key), Delete(ticket.key + b"/"))))
            if (claim := await self._recover_claim(ticket, found, retrier)) is not None:
                await claim.undo(retrier.deadline)
        except (CoordError, PlaceLost) as error:
            logger.debug("an interrupted take from queue %r may count as an attempt: %r", self._keys.queue, error)

    async def _take_available(self, ticket: Ticket, page: HeadPage | None, retrier: Retrier) -> Claim | HeadPage:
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
            elif isinstance(result := await self._try_claim(ticket, page, retrier), Claim):
                return result
            else:
                page = result

    async def _try_claim(self, ticket: Ticket, page: HeadPage, retrier: Retrier) -> Claim | HeadPage:
        """Claim one of the first jobs of a page. Return the current page if that fails."""
        self._claiming.add(ticket.key)
        result = await retrier.claim(ticket, self._head.take_txn(ticket.key, ticket.session.lease, page))
        self._last_page = current = self._head.parse_page(result)
        if not result.succeeded:
            return await self._recover_claim(ticket, result, retrier) or current
        if (taken := self._head.parse_taken(page, result)) is None:
            return current
        return await self._claim(Ownership(ticket, result.header.revision), taken[0], taken[1].first, retrier)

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

    async def _claim(self, place: Ownership, entry: QueueEntry, content: KeyValue | None, retrier: Retrier) -> Claim:
        if content is not None:
            return Claim(self._backend, self._requeuer, place, entry, parse_content(content.value))
        logger.warning("removing job %r from queue %r because it has no content", entry.job, self._keys.queue)
        still_claimed = owns(place.ticket.key, place.fence)
        await retrier.txn(Txn((still_claimed,), (Delete(self._keys.taken_key(entry.job)), Delete(place.ticket.key))))
        raise PlaceLost

    async def _wait_for_job(self, ticket: Ticket, options: AcquireOptions) -> Claim:
        """Wait to become the first idle consumer, then wait for a job."""
        turn = await self._waiting.take(b"", options, Turn)
        try:
            retrier = options.retrier(self._backend, turn.place.ticket.session)
            result = await self._take_available(ticket, None, retrier)
            while not isinstance(result, Claim):
                result = await self._take_available(ticket, await self._wait_for_change(result, retrier), retrier)
            return result
        finally:
            await self._backend.withdraw(turn.place.ticket)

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
