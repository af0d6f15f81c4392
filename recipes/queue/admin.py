"""Lists in-progress and dead jobs, requeues dead jobs, and purges a queue."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from coord._core.model import KeyValue, TxnResult
from coord.ops import Delete, Get, Txn, unchanged
from coord.recipes._base.keys import all_of
from coord.recipes._base.retry import Retrier, read_keys
from coord.recipes.queue.requeue import Requeuer
from coord.recipes.queue.storage import Content, QueueEntry, QueueKeys, parse_content, parse_entry, parse_ready

BATCH: Final = 32  # etcd allows 128 operations in a transaction, including nested ones


@dataclass(frozen=True, slots=True)
class ActiveJob:
    """A job that a consumer is processing.

    Attributes:
        id: The ID that `put` returned.
        value: The encoded item.
        attempts: How many times the job has been delivered, including this time.
        put_at: The Unix time at which the job was enqueued, by the producer's clock; 0 if unknown.
        lease: The consumer's lease. The job is redelivered if this lease expires or is revoked.
    """

    id: str
    value: bytes
    attempts: int
    put_at: float
    lease: int


@dataclass(frozen=True, slots=True)
class DeadJob:
    """A job that has exhausted its attempts.

    Attributes:
        id: The ID that `put` returned.
        value: The encoded item.
        attempts: How many times the job was delivered.
        reason: Why the last attempt failed.
        put_at: The Unix time at which the job was enqueued, by the producer's clock; 0 if unknown.
    """

    id: str
    value: bytes
    attempts: int
    reason: str
    put_at: float


async def list_dead(keys: QueueKeys, retrier: Retrier) -> list[DeadJob]:
    """Return the dead jobs in queue order."""
    items = (await retrier.read(Get(*all_of(keys.dead)))).items
    entries = sorted(filter(None, (parse_entry(item.value) for item in items)), key=lambda parsed: parsed[0].sort_key)
    contents = await _contents(keys, [entry for entry, _ in entries], retrier)
    return [
        DeadJob(entry.job, content.value, entry.attempts, str(fields.get("reason", "")), content.put_at)
        for entry, fields in entries
        if (content := contents.get(entry.job)) is not None
    ]


async def remove_dead(requeuer: Requeuer, job: str, retrier: Retrier, *, revive: bool) -> bool:
    """Requeue or delete a dead job. Return False if there is no such job."""
    keys = requeuer.keys
    found = await retrier.txn(Txn(then=(Get(keys.dead + job.encode()), Get(keys.job_key(job)))))
    item, stored = found.range(0).first, found.range(1).first
    if item is None or (parsed := parse_entry(item.value)) is None:
        return False
    content = parse_content(b"" if stored is None else stored.value)
    ops = requeuer.reset_ops(parsed[0], 0) if revive else keys.delete_job(job, content)
    result, repeated = await retrier.resolve(Txn((unchanged(item.key, item),), (Delete(item.key), *ops)))
    return result.succeeded or repeated


async def list_active(keys: QueueKeys, retrier: Retrier) -> list[ActiveJob]:
    """Return the jobs that have a live consumer, in the order in which they were taken."""
    found = await retrier.txn(Txn(then=(Get(*all_of(keys.taken_jobs)), Get(*all_of(keys.claims + b"/")))))
    leases = {claim.value: claim.lease for claim in found.range(1).items}
    taken = (_entry(keys, item) for item in sorted(found.range(0).items, key=lambda item: item.create_revision))
    entries = [entry for entry in taken if entry is not None and entry.job.encode() in leases]
    contents = await _contents(keys, entries, retrier)
    return [
        ActiveJob(entry.job, content.value, entry.attempts, content.put_at, leases[entry.job.encode()])
        for entry in entries
        if (content := contents.get(entry.job)) is not None
    ]


async def purge_jobs(keys: QueueKeys, prefixes: Sequence[bytes], retrier: Retrier) -> int:
    """Delete the jobs under each prefix and return the count. Jobs that are taken concurrently are kept."""
    deleted = 0
    for prefix in prefixes:
        start, end = all_of(prefix)
        # Limited to the initial count, so that busy producers cannot keep the purge running forever.
        remaining = (await retrier.read(Get(start, end, count_only=True))).count
        while remaining > 0 and (items := (await retrier.read(Get(start, end, limit=min(BATCH, remaining)))).items):
            start, remaining = items[-1].key + b"\0", remaining - len(items)
            jobs = [(item, entry) for item in items if (entry := _entry(keys, item)) is not None]
            contents = await _contents(keys, [entry for _, entry in jobs], retrier)
            deletes = tuple(
                Txn(
                    (unchanged(item.key, item),),
                    (Delete(item.key), *keys.delete_job(entry.job, contents.get(entry.job, Content(b"", {})))),
                )
                for item, entry in jobs
            )
            result = await retrier.txn(Txn(then=deletes))
            deleted += sum(isinstance(each, TxnResult) and each.succeeded for each in result.results)
    return deleted


def _entry(keys: QueueKeys, item: KeyValue) -> QueueEntry | None:
    if item.key.startswith(keys.ready):
        return parse_ready(keys, item)
    parsed = parse_entry(item.value)
    return None if parsed is None else parsed[0]


async def _contents(keys: QueueKeys, entries: Sequence[QueueEntry], retrier: Retrier) -> dict[str, Content]:
    found = await read_keys(retrier.txn, [keys.job_key(entry.job) for entry in entries])
    return {key.removeprefix(keys.jobs).decode(): parse_content(item.value) for key, item in found.items()}
