"""Lists, revives and discards dead jobs, which have used all their attempts."""

from __future__ import annotations

from dataclasses import dataclass

from coord.ops import Delete, Get, Txn, unchanged
from coord.recipes._base.retry import Retrier
from coord.recipes.queue.requeue import Requeuer
from coord.recipes.queue.storage import QueueKeys, all_of, parse_content, parse_entry


@dataclass(frozen=True, slots=True)
class DeadJob:
    """A job that has used all its attempts.

    Attributes:
        id: The ID that `put` returned.
        value: The encoded item.
        attempts: How many times the job was delivered.
        reason: Why the last attempt failed.
        put_at: The Unix time at which the job was put, by the producer's clock; 0 if unknown.
    """

    id: str
    value: bytes
    attempts: int
    reason: str
    put_at: float


async def list_dead(keys: QueueKeys, retrier: Retrier) -> list[DeadJob]:
    """Return the dead jobs in queue order."""
    items = (await retrier.read(Get(*all_of(keys.dead)))).items
    entries = [parsed for item in items if (parsed := parse_entry(item.value)) is not None]
    dead = []
    for entry, fields in sorted(entries, key=lambda parsed: parsed[0].sort_key):
        if (stored := (await retrier.read(Get(keys.job_key(entry.job)))).first) is not None:
            content, reason = parse_content(stored.value), str(fields.get("reason", ""))
            dead.append(DeadJob(entry.job, content.value, entry.attempts, reason, content.put_at))
    return dead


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
