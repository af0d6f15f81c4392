"""Requeues and deletes dead jobs, and purges a queue."""

from __future__ import annotations

from collections.abc import Sequence

from coord._core.model import TxnResult
from coord.ops import Delete, Get, Txn, unchanged
from coord.recipes._base.keys import all_of
from coord.recipes._base.retry import Retrier
from coord.recipes.queue.listing import BATCH, read_contents
from coord.recipes.queue.requeue import Requeuer
from coord.recipes.queue.storage import Content, QueueKeys, parse_content, parse_entry, parse_stored


async def remove_dead(requeuer: Requeuer, job: str, retrier: Retrier, *, revive: bool) -> bool:
    """Requeue or delete a dead job. Return False if there is no such job."""
    keys = requeuer.keys
    found = await retrier.txn(Txn(then=(Get(keys.dead + job.encode()), Get(keys.job_key(job)))))
    item, stored = found.range(0).first, found.range(1).first
    if item is None or (parsed := parse_entry(item.value)) is None:
        return False
    content = parse_content(b"" if stored is None else stored.value)
    entry = parsed[0]._replace(attempts=0, interruptions=0)
    ops = requeuer.return_ops(entry) if revive else keys.delete_job(entry, content)
    result, repeated = await retrier.resolve(Txn((unchanged(item.key, item),), (Delete(item.key), *ops)))
    return result.succeeded or repeated


async def purge_jobs(keys: QueueKeys, prefixes: Sequence[bytes], retrier: Retrier) -> int:
    """Delete the jobs under each prefix and return the count. Jobs that are taken concurrently are kept."""
    deleted = 0
    for prefix in prefixes:
        start, end = all_of(prefix)
        # Limited to the initial count, so that busy producers cannot keep the purge running forever.
        remaining = (await retrier.read(Get(start, end, count_only=True))).count
        while remaining > 0 and (items := (await retrier.read(Get(start, end, limit=min(BATCH, remaining)))).items):
            start, remaining = items[-1].key + b"\0", remaining - len(items)
            jobs = [(item, entry) for item in items if (entry := parse_stored(keys, item)) is not None]
            contents = await read_contents(keys, [entry for _, entry in jobs], retrier)
            deletes = tuple(
                Txn(
                    (unchanged(item.key, item),),
                    (Delete(item.key), *keys.delete_job(entry, contents.get(entry.job, Content(b"", {})))),
                )
                for item, entry in jobs
            )
            result = await retrier.txn(Txn(then=deletes))
            deleted += sum(isinstance(each, TxnResult) and each.succeeded for each in result.results)
    return deleted
