"""Finds the first jobs of a queue and claims them.

A ready job has the key ``ready/<priority>/<revision>-<id>``; the part after ``ready/`` is its *slot*. Jobs are
delivered by their *order*, the revision at which they became ready. A transaction cannot know its own revision, so the
slot holds an earlier one that the producer had seen. The keys are therefore only roughly sorted.

A consumer reads a page of the lowest slots. Every job beyond the page has a higher slot than the last job on it, so its
order is greater than the revision in that last slot. Jobs on the page whose order does not exceed that revision are
thus known to come first. The cost does not depend on the length of the queue.

One transaction claims one of these jobs. It fails if that job is gone, or if an earlier job has appeared since the page
was read, either because it was requeued or because it has a higher priority. A page therefore serves many takes.
"""

from __future__ import annotations

import os
import socket
from bisect import bisect_left
from collections.abc import Sequence
from functools import lru_cache
from operator import attrgetter
from typing import Final, NamedTuple

from coord._core.model import KeyValue, RangeResult, TxnResult
from coord.ops import Attribute, Compare, Delete, Get, Put, Relation, Txn, missing
from coord.recipes._base.keys import all_of
from coord.recipes.queue.batch import Batcher
from coord.recipes.queue.gate import CLOSED, OPEN, QueueGate
from coord.recipes.queue.storage import QueueEntry, QueueKeys, parse_ready

_sort_key: Final = attrgetter("entry.sort_key")


class ReadyJob(NamedTuple):
    """A job that can be taken, and the create revision of its key in ``ready/``."""

    entry: QueueEntry
    create_revision: int

    @property
    def taken(self) -> QueueEntry:
        """The job's entry once it has been taken."""
        return self.entry._replace(attempts=self.entry.attempts + 1)


class Snapshot(NamedTuple):
    """The results of `QueueHead.read_ops` at one revision."""

    revision: int
    ranges: Sequence[RangeResult]


class HeadPage(NamedTuple):
    """The head of a queue at one revision.

    Attributes:
        revision: The revision at which the page was read.
        first_jobs: The jobs that are known to come first, in order.
        more: Whether there are ready jobs beyond the page.
        ready_since: The revision at which the oldest job on the page became ready; 0 if there is none.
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
    ready_since: int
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
        batcher: Combines the transactions that claim or settle jobs.
        page_size: Ready jobs per page, for a consumer that takes one at a time.
        batch_size: Jobs that one transaction enqueues or makes ready. This is half a page, because such jobs
            share their order, and are known to come first only if the page also shows a job of the next batch.
        window_size: How many ready jobs, and how many delayed ones, a watching consumer keeps in memory.
    """

    page_size = 32
    batch_size = 16
    window_size = 512

    def __init__(self, keys: QueueKeys, gate: QueueGate | None = None) -> None:
        self.keys: Final = keys
        self.batcher: Final = Batcher(Put(keys.returned))
        self._gate = gate
        self._host = socket.gethostname()
        gate_keys = (keys.gate, keys.task_key(gate.task)) if gate and gate.task else (keys.gate,)
        self._read_state = (
            Get(*all_of(keys.taken_jobs), count_only=True),
            Get(*all_of(keys.claims + b"/"), count_only=True),
            Get(*all_of(keys.delayed), limit=1, keys_only=True),
            Get(keys.returned, keys_only=True),
            *map(Get, gate_keys),
        )

    def read_ops(self, limit: int = 0) -> tuple[Get, ...]:
        """Return the operations that read a page."""
        return (self.read_jobs(limit), *self._read_state)

    def page_size_for(self, count: int) -> int:
        """Return the size of a page that lasts for several takes of `count` jobs."""
        return self.page_size + 4 * (count - 1)

    def read_jobs(self, limit: int = 0) -> Get:
        """Return the operation that reads only the jobs of a page."""
        return Get(*all_of(self.keys.ready), limit=limit or self.page_size)

    def with_jobs(self, page: HeadPage, result: TxnResult) -> HeadPage:
        """Replace the jobs of a page, given the response to a transaction that ends with `read_jobs`.

        The rest of the page may be stale, as on any cached page. `take_txn` compares the parts that it relies on.
        """
        ready = result.range(-1)
        jobs = _first_jobs(self.keys, ready)
        return page._replace(revision=result.header.revision, first_jobs=jobs, more=ready.more)

    def snapshot(self, result: TxnResult) -> Snapshot:
        """Extract the reads from the response to a transaction that ends with `read_ops`."""
        return Snapshot(result.header.revision, [result.range(at) for at in range(-1 - len(self._read_state), 0)])

    def parse_page(self, snapshot: Snapshot) -> HeadPage:
        """Return the page that a snapshot describes."""
        ready, taken, claims, delayed, returned, gate, *task = snapshot.ranges
        state = gate.first.value if gate.first else CLOSED if self._gate else OPEN
        count = self._gate.count if self._gate else None
        condition_met = (count is not None and ready.count >= count) or any(each.items for each in task)
        return HeadPage(
            revision=snapshot.revision,
            first_jobs=_first_jobs(self.keys, ready),
            more=ready.more,
            ready_since=min([each.create_revision for each in ready.items], default=0),
            unclaimed=taken.count - claims.count,
            first_due=self.keys.parse_due(delayed.first.key) if delayed.first else None,
            returned_revision=returned.first.mod_revision if returned.first else 0,
            gate_revision=gate.first.mod_revision if gate.first else 0,
            gate_open=state == OPEN,
            gate_can_open=state == CLOSED and condition_met,
        )

    def gate_unchanged(self, page: HeadPage) -> Compare:
        """Return the condition that the gate has not been written since the page was read."""
        return Compare(self.keys.gate, Attribute.MOD, Relation.EQUAL, page.gate_revision)

    def take_txn(self, claim: bytes, lease: int, page: HeadPage, job: ReadyJob) -> Txn:
        """Return the transaction that takes a job of the page and creates `claim`. Its last result is the content.

        If it fails, it reads the claim and counts the job's key in ``ready/``. It is therefore safe to retry.
        """
        keys, entry = self.keys, job.taken
        ready = keys.ready_key(entry)
        compares: tuple[Compare, ...] = (
            Compare(ready, Attribute.CREATE, Relation.EQUAL, job.create_revision),
            missing(claim),
            Compare(keys.returned, Attribute.MOD, Relation.EQUAL, page.returned_revision),
            self.gate_unchanged(page),
        )
        if entry.priority:
            # No job with a higher priority has been enqueued since the page was read.
            end = keys.ready + b"%02x/" % entry.priority
            compares += (Compare(keys.ready, Attribute.CREATE, Relation.LESS, page.revision + 1, end),)
        taken = entry.encode(by=claim.rpartition(b"/")[2].decode(), host=self._host, pid=os.getpid())
        then = (
            Delete(ready),
            Put(keys.taken_key(entry.job), taken),
            Put(claim, entry.job.encode(), lease),
            Get(keys.job_key(entry.job)),
        )
        return Txn(compares, then, (Get(claim), Get(ready, count_only=True)))

    def undo_txn(self, claim: bytes, job: ReadyJob) -> Txn:
        """Return the transaction that reverts `take_txn`, whether that has been applied or is still in flight.

        In the second case, writing `returned` makes it fail when it arrives.
        """
        keys, entry = self.keys, job.entry
        claimed = Compare(claim, Attribute.VALUE, Relation.EQUAL, entry.job.encode())
        revert = (Delete(claim), Delete(keys.taken_key(entry.job)), keys.put_ready(entry))
        return Txn((claimed,), (*revert, Put(keys.returned)), (Put(keys.returned),))


@lru_cache(maxsize=1024)  # the pages that competing consumers read after each conflict mostly overlap
def _ready_job(keys: QueueKeys, item: KeyValue) -> ReadyJob | None:
    entry = parse_ready(keys, item)
    return None if entry is None else ReadyJob(entry, item.create_revision)


def _first_jobs(keys: QueueKeys, ready: RangeResult) -> tuple[ReadyJob, ...]:
    """Return the jobs that precede all jobs beyond the page, in order. See the module docstring."""
    jobs = [job for item in ready.items if (job := _ready_job(keys, item))]
    ordered = sorted(jobs, key=_sort_key)
    if ready.more and jobs:
        last = jobs[-1].entry
        del ordered[bisect_left(ordered, (last.priority, last.slot_revision + 1), key=_sort_key) :]
    return tuple(ordered)
