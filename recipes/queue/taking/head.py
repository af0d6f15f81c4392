"""Finds the first jobs of a queue and claims them.

A ready job has the key ``ready/<priority>/<revision>-<id>``; the part after ``ready/`` is its *slot*. Jobs are
delivered by their *order*, the revision at which they became ready. A transaction cannot know its own revision, so the
slot holds an earlier one that the producer had seen. The keys are therefore only roughly sorted.

A consumer reads a page of the lowest slots. Every job beyond the page has a higher slot than the last job on it, so its
order is greater than the revision in that last slot. Jobs on the page whose order does not exceed that revision are
thus known to come first. The cost does not depend on the length of the queue.

One transaction, `QueueHead.take_txn`, claims one of these jobs. It fails if that job is gone, or if an earlier job has
appeared since the page was read, either because it was requeued or because it has a higher priority. A page therefore
serves many takes.

Whoever requeues a job writes the key `returned`, so that claims can compare its revision. The *gate* is a key that says
whether jobs may be taken. A queue may start with it closed until a number of jobs, or a named task, has been enqueued.
"""

from __future__ import annotations

import os
import socket
from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import lru_cache
from operator import attrgetter
from typing import Final, NamedTuple

from coord._core.model import KeyValue, RangeResult, TxnResult
from coord.ops import Attribute, Compare, Delete, Get, Put, Relation, Txn, missing
from coord.recipes._base.keys import all_of
from coord.recipes.queue.batch import Batcher
from coord.recipes.queue.gate import CLOSED, OPEN, QueueGate, encode_gate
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
        if not self.gate_open:
            return self.gate_can_open
        return bool(self.first_jobs or self.more)


class QueueHead:
    """Builds the transactions that read the head of a queue and claim jobs, and parses their responses.

    Args:
        wall_clock: Returns the Unix time, which is stored with each job that is taken.
        has_timeout: Whether jobs have a visibility timeout. It is stored too, for `doctor`.

    Attributes:
        batcher: Combines the transactions that claim or settle jobs.
        idle_value: What an idle consumer stores in its key.
        page_size: Ready jobs per page, for a consumer that takes one at a time.
        batch_size: Jobs that one transaction enqueues or makes ready. This is half a page, because such jobs
            share their order, and are known to come first only if the page also shows a job of the next batch.
        window_size: How many ready jobs, and how many delayed ones, a watching consumer keeps in memory.
    """

    page_size = 32
    batch_size = 16
    window_size = 512

    def __init__(
        self, keys: QueueKeys, gate: QueueGate | None, wall_clock: Callable[[], float], *, has_timeout: bool = False
    ) -> None:
        self.keys: Final = keys
        self.batcher: Final = Batcher(Put(keys.returned))
        self._gate = gate
        self.idle_value: Final = encode_gate(gate)
        self._wall_clock = wall_clock

        # The fields that are the same for every job that this object takes. `parse_taker` reads them.
        self._taker: dict[str, str | bool] = {"host": socket.gethostname()}
        if has_timeout:
            self._taker["limited"] = True

        gate_keys = [keys.gate]
        if gate and gate.task:
            gate_keys.append(keys.task_key(gate.task))

        # What a page reads besides the ready jobs. `parse_page` relies on this order.
        self._read_state = (
            Get(*all_of(keys.taken_jobs), count_only=True),
            Get(*all_of(keys.claims + b"/"), count_only=True),
            Get(*all_of(keys.delayed), limit=1, keys_only=True),
            Get(keys.returned, keys_only=True),
            *map(Get, gate_keys),
        )

    def read_ops(self, limit: int = 0) -> tuple[Get, ...]:
        """Return the operations that read a page of `limit` jobs, or of `page_size` if that is 0."""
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
        read_count = 1 + len(self._read_state)  # the jobs, and the rest
        ranges = [result.range(position) for position in range(-read_count, 0)]
        return Snapshot(result.header.revision, ranges)

    def parse_page(self, snapshot: Snapshot) -> HeadPage:
        """Return the page that a snapshot describes."""
        ready, taken, claims, delayed, returned, gate, *task_reads = snapshot.ranges

        # Without its key, the gate is closed if the queue has a condition, and open otherwise.
        if gate.first:
            gate_state = gate.first.value
        elif self._gate:
            gate_state = CLOSED
        else:
            gate_state = OPEN

        required_jobs = self._gate.count if self._gate else None
        has_enough_jobs = required_jobs is not None and ready.count >= required_jobs
        condition_met = has_enough_jobs or any(read.items for read in task_reads)

        return HeadPage(
            revision=snapshot.revision,
            first_jobs=_first_jobs(self.keys, ready),
            more=ready.more,
            ready_since=min([item.create_revision for item in ready.items], default=0),
            unclaimed=taken.count - claims.count,
            first_due=self.keys.parse_due(delayed.first.key) if delayed.first else None,
            returned_revision=returned.first.mod_revision if returned.first else 0,
            gate_revision=gate.first.mod_revision if gate.first else 0,
            gate_open=gate_state == OPEN,
            gate_can_open=gate_state == CLOSED and condition_met,
        )

    def gate_unchanged(self, page: HeadPage) -> Compare:
        """Return the condition that the gate has not been written since the page was read."""
        return Compare(self.keys.gate, Attribute.MOD, Relation.EQUAL, page.gate_revision)

    def take_txn(self, claim: bytes, lease: int, page: HeadPage, job: ReadyJob) -> Txn:
        """Return the transaction that takes a job of the page and creates `claim`. Its last result is the content.

        If it fails, it reads the claim and counts the job's key in ``ready/``. It is therefore safe to retry.
        """
        keys = self.keys
        entry = job.taken  # with this attempt counted
        ready = keys.ready_key(entry)

        still_ready = Compare(ready, Attribute.CREATE, Relation.EQUAL, job.create_revision)
        nothing_requeued = Compare(keys.returned, Attribute.MOD, Relation.EQUAL, page.returned_revision)
        compares: tuple[Compare, ...] = (still_ready, missing(claim), nothing_requeued, self.gate_unchanged(page))
        if entry.priority:  # 0 is the highest
            # No job with a higher priority has been enqueued since the page was read.
            end = keys.ready + b"%02x/" % entry.priority
            compares += (Compare(keys.ready, Attribute.CREATE, Relation.LESS, page.revision + 1, end),)

        # The taken key names the claim and outlives it, which is how other consumers recognize an orphan.
        _, _, claim_name = claim.rpartition(b"/")
        taken = entry.encode(by=claim_name.decode(), **self._taker, pid=os.getpid(), at=int(self._wall_clock()))
        then = (
            Delete(ready),
            Put(keys.taken_key(entry.job), taken),
            Put(claim, entry.job.encode(), lease),
            Get(keys.job_key(entry.job)),
        )

        otherwise = (Get(claim), Get(ready, count_only=True))
        return Txn(compares, then, otherwise)  # positional, because this runs for every job

    def undo_txn(self, claim: bytes, job: ReadyJob) -> Txn:
        """Return the transaction that reverts `take_txn`, whether that has been applied or is still in flight.

        In the second case, writing `returned` makes the take fail when it arrives.
        """
        keys = self.keys
        entry = job.entry

        claimed = Compare(claim, Attribute.VALUE, Relation.EQUAL, entry.job.encode())
        revert = (Delete(claim), Delete(keys.taken_key(entry.job)), keys.put_ready(entry))
        return Txn(compares=(claimed,), then=(*revert, Put(keys.returned)), otherwise=(Put(keys.returned),))


def job_was_gone(result: TxnResult) -> bool:
    """Return whether `take_txn` failed because its job was no longer ready."""
    if result.succeeded:
        return False
    own_claim = result.range(0)
    ready_key = result.range(1)
    return not own_claim.items and not ready_key.count


@lru_cache(maxsize=1024)  # the pages that competing consumers read after each conflict mostly overlap
def _ready_job(keys: QueueKeys, item: KeyValue) -> ReadyJob | None:
    entry = parse_ready(keys, item)
    if entry is None:
        return None
    return ReadyJob(entry, item.create_revision)


def _first_jobs(keys: QueueKeys, ready: RangeResult) -> tuple[ReadyJob, ...]:
    """Return the jobs that precede all jobs beyond the page, in order. See the module docstring."""
    jobs = [job for item in ready.items if (job := _ready_job(keys, item))]
    ordered = sorted(jobs, key=_sort_key)

    # A job beyond the page may precede any job whose order exceeds the revision in the last slot.
    if ready.more and jobs:
        last = jobs[-1].entry  # `jobs` is in the order of the slots
        first_uncertain = bisect_left(ordered, (last.priority, last.slot_revision + 1), key=_sort_key)
        del ordered[first_uncertain:]
    return tuple(ordered)
