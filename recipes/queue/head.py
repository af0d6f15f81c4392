"""Finds the first jobs of a queue and claims one of them.

A ready job has the key ``ready/<priority>/<revision>-<id>``; the part after ``ready/`` is its *slot*. Jobs are
delivered by their *order*, the revision at which they became ready. A transaction cannot know its own revision, so the
slot holds an earlier one that the producer had seen. The keys are therefore only roughly sorted.

A consumer reads a page of the lowest slots. Every job beyond the page has a higher slot than the last job on it, so its
order is greater than the revision in that last slot. Jobs on the page whose order does not exceed that revision are
thus known to come first. The cost does not depend on the length of the queue.

One transaction tries several of these jobs in order and claims the first that is still ready; otherwise consumers with
stale pages would keep conflicting. It fails if an earlier job has appeared since the page was read, either because it
was requeued or because it has a higher priority.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final, NamedTuple

from coord._core.model import RangeResult, TxnResult
from coord.ops import Attribute, Compare, Delete, Get, Op, Put, Relation, Txn, missing
from coord.recipes._base.keys import all_of
from coord.recipes._base.retry import Retrier
from coord.recipes.queue.gate import CLOSED, OPEN, QueueGate
from coord.recipes.queue.storage import QueueEntry, QueueKeys, parse_ready


class ReadyJob(NamedTuple):
    """A job that can be taken, and the create revision of its key in ``ready/``."""

    entry: QueueEntry
    create_revision: int


class HeadPage(NamedTuple):
    """The head of a queue at one revision.

    Attributes:
        revision: The revision at which the page was read.
        first_jobs: The jobs that are known to come first, in order.
        more: Whether there are ready jobs beyond the page.
        size: Number of keys on the page.
        unclaimed: Number of taken jobs minus the number of claims. It is positive after a consumer has died.
        first_due: Due time of the first delayed job, in Unix milliseconds; None if there is none.
        returned_revision: The revision at which a job was last requeued.
        gate_revision: Mod revision of the gate.
        gate_open: Whether jobs may be taken.
        gate_can_open: Whether the gate is closed although its condition holds.
    """

    revision: int
    first_jobs: tuple[ReadyJob, ...]
    more: bool
    size: int
    unclaimed: int
    first_due: int | None
    returned_revision: int
    gate_revision: int
    gate_open: bool
    gate_can_open: bool

    @property
    def may_have_job(self) -> bool:
        """Whether a job may be available without waiting for a delayed one."""
        return bool(self.first_jobs or self.more) if self.gate_open else self.gate_can_open


class QueueHead:
    """Builds the transactions that read the head of a queue and claim jobs, and parses their responses.

    Attributes:
        gate_keys: The gate, and the key of the task that opens it, if any.
        page_size: Ready jobs per page.
        candidates: Jobs that one transaction tries to claim. Each uses four of the 128 operations that etcd allows.
        batch_size: Jobs that one transaction makes ready. This is half a page, because jobs that are moved together
            share their order, and are known to come first only if the page also shows a job of the next batch.
    """

    page_size = 32
    candidates = 8
    batch_size = 16

    def __init__(self, keys: QueueKeys, gate: QueueGate | None = None) -> None:
        self.keys: Final = keys
        self._gate = gate
        self.gate_keys: Final = (keys.gate, keys.task_key(gate.task)) if gate and gate.task else (keys.gate,)

    def read_ops(self, limit: int = 0) -> tuple[Op, ...]:
        """Return the operations that read a page. `parse_page` expects them at the end of a transaction."""
        keys = self.keys
        return (
            Get(*all_of(keys.ready), limit=limit or self.page_size),
            Get(*all_of(keys.taken_jobs), count_only=True),
            Get(*all_of(keys.claims + b"/"), count_only=True),
            Get(*all_of(keys.delayed), limit=1, keys_only=True),
            Get(keys.returned, keys_only=True),
            *map(Get, self.gate_keys),
        )

    def parse_page(self, result: TxnResult) -> HeadPage:
        """Parse the response to a transaction that ends with `read_ops`."""
        end = len(result.results)
        positions = range(end - 5 - len(self.gate_keys), end)
        ready, taken, claims, delayed, returned, gate, *task = map(result.range, positions)
        state = gate.first.value if gate.first else CLOSED if self._gate else OPEN
        count = self._gate.count if self._gate else None
        condition_met = (count is not None and ready.count >= count) or any(each.items for each in task)
        return HeadPage(
            revision=result.header.revision,
            first_jobs=_first_jobs(self.keys, ready),
            more=ready.more,
            size=len(ready.items),
            unclaimed=taken.count - claims.count,
            first_due=self.keys.parse_due(delayed.first.key) if delayed.first else None,
            returned_revision=returned.first.mod_revision if returned.first else 0,
            gate_revision=gate.first.mod_revision if gate.first else 0,
            gate_open=state == OPEN,
            gate_can_open=state == CLOSED and condition_met,
        )

    async def read(self, retrier: Retrier) -> HeadPage:
        """Read a page that is large enough to determine the first job."""
        limit = 0
        while True:
            page = self.parse_page(await retrier.txn(Txn(then=self.read_ops(limit))))
            if page.first_jobs or not page.more:
                return page
            limit = 4 * page.size

    async def write(self, compares: tuple[Compare, ...], writes: tuple[Op, ...], retrier: Retrier) -> HeadPage:
        """Commit a conditional write and return the resulting page, whether or not the conditions held."""
        reads = self.read_ops()
        return self.parse_page(await retrier.txn(Txn(compares, (*writes, *reads), reads)))

    def gate_unchanged(self, page: HeadPage) -> Compare:
        """Return the condition that the gate has not been written since the page was read."""
        return Compare(self.keys.gate, Attribute.MOD, Relation.EQUAL, page.gate_revision)

    async def open_gate(self, page: HeadPage, retrier: Retrier) -> HeadPage:
        """Open the gate unless another client has written it since the page was read."""
        return await self.write((self.gate_unchanged(page),), (Put(self.keys.gate, OPEN),), retrier)

    def take_txn(self, claim: bytes, lease: int, page: HeadPage) -> Txn:
        """Return the transaction that takes the first job of the page that is still ready, and creates `claim`.

        It is safe to retry: if the claim exists, the transaction only reads it.
        """
        keys, candidates = self.keys, page.first_jobs[: self.candidates]
        none_requeued = Compare(keys.returned, Attribute.MOD, Relation.EQUAL, page.returned_revision)
        compares = [missing(claim), none_requeued, self.gate_unchanged(page)]
        if priority := candidates[-1].entry.priority:
            # No job with a higher priority has been enqueued since the page was read.
            end = keys.ready + b"%02x/" % priority
            compares.append(Compare(keys.ready, Attribute.CREATE, Relation.LESS, page.revision + 1, end))
        nested: tuple[Op, ...] = ()
        for job in reversed(candidates):
            nested = (_take_one(keys, claim, lease, job, nested),)
        reads = self.read_ops()
        return Txn(tuple(compares), (*nested, *reads), (Get(claim), *reads))

    def parse_taken(self, page: HeadPage, result: TxnResult) -> tuple[QueueEntry, RangeResult] | None:
        """Return the entry and content of the job that `take_txn` took; None if all candidates were gone."""
        nested = result.results[0]
        for job in page.first_jobs[: self.candidates]:
            assert isinstance(nested, TxnResult)
            if nested.succeeded:
                return _count_attempt(job.entry), nested.range(3)
            nested = nested.results[0] if nested.results else nested
        return None


def _first_jobs(keys: QueueKeys, ready: RangeResult) -> tuple[ReadyJob, ...]:
    """Return the jobs that precede all jobs beyond the page, in order. See the module docstring."""
    jobs = [ReadyJob(entry, item.create_revision) for item in ready.items if (entry := parse_ready(keys, item))]
    if ready.more and jobs:
        last = jobs[-1].entry
        jobs = [job for job in jobs if (job.entry.priority, job.entry.order) <= (last.priority, last.slot_revision)]
    return tuple(sorted(jobs, key=lambda job: job.entry.sort_key))


def _take_one(keys: QueueKeys, claim: bytes, lease: int, job: ReadyJob, otherwise: tuple[Op, ...]) -> Txn:
    entry = job.entry
    ready = keys.ready + entry.slot.encode()
    then = (
        Delete(ready),
        Put(keys.taken_key(entry.job), _count_attempt(entry).encode(by=claim.rpartition(b"/")[2].decode())),
        Put(claim, entry.job.encode(), lease),
        Get(keys.job_key(entry.job)),
    )
    return Txn((Compare(ready, Attribute.CREATE, Relation.EQUAL, job.create_revision),), then, otherwise)


def _count_attempt(entry: QueueEntry) -> QueueEntry:
    return replace(entry, attempts=entry.attempts + 1)
