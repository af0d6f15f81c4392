"""Revives and discards jobs, and purges a queue."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from coord._core.model import KeyValue, TxnResult
from coord.errors import OutcomeUnknown
from coord.ops import Delete, Get, Put, Txn, missing, unchanged
from coord.recipes._base.keys import all_of
from coord.recipes._base.retry import Retrier
from coord.recipes.queue.listing import BATCH, locate_job, read_contents
from coord.recipes.queue.requeue import Requeuer
from coord.recipes.queue.storage import Content, QueueEntry, QueueKeys, parse_entry, parse_stored


async def revive_job(requeuer: Requeuer, job: str, retrier: Retrier) -> bool:
    """Requeue a dead job. Return False if there is no such job, or another one holds its unique key."""
    keys = requeuer.keys
    item = (await retrier.read(Get(keys.dead + job.encode()))).first
    if item is None or (parsed := parse_entry(item.value)) is None:
        return False
    entry = parsed[0]._replace(attempts=0, interruptions=0, losses=0)
    compares, then = [unchanged(item.key, item)], [Delete(item.key), *requeuer.return_ops(entry)]
    if entry.unique:
        compares.append(missing(keys.unique_key(entry)))
        then.append(Put(keys.unique_key(entry), job.encode()))
    result, repeated = await retrier.resolve(Txn(tuple(compares), tuple(then), (Get(item.key),)))
    return result.succeeded or (repeated and result.range(0).first != item)


async def discard_job(keys: QueueKeys, job: str, retrier: Retrier) -> bool:
    """Delete a job. Return False if there is no such job, or a consumer holds it."""
    while True:  # until the job stays where it was found
        item, leases = await locate_job(keys, job, retrier)
        if item is None or job.encode() in leases or (entry := parse_stored(keys, item)) is None:
            return False
        request = _deletion(keys, item, entry, await read_contents(keys, [entry], retrier))
        result, repeated = await retrier.resolve(request._replace(otherwise=(Get(keys.job_key(job), count_only=True),)))
        if result.succeeded:
            return True
        if repeated and not result.range(0).count:
            if item.key.startswith(keys.dead):
                return True
            raise OutcomeUnknown(f"job {job!r} is gone, but a response was lost, and a consumer may have processed it")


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
            deletes = tuple(_deletion(keys, item, entry, contents) for item, entry in jobs)
            result = await retrier.txn(Txn(then=deletes))
            deleted += sum(isinstance(each, TxnResult) and each.succeeded for each in result.results)
    return deleted


def _deletion(keys: QueueKeys, item: KeyValue, entry: QueueEntry, contents: Mapping[str, Content]) -> Txn:
    """Return the transaction that deletes a job unless its key `item` has changed."""
    content = contents.get(entry.job, Content(b"", {}))
    return Txn((unchanged(item.key, item),), (Delete(item.key), *keys.delete_job(entry, content)))
