"""Fills a store with many keys or jobs."""

from collections.abc import Iterable, Iterator
from itertools import islice

import coord
from coord.ops import Put
from coord.recipes.config.update import group_operations
from coord.recipes.queue.failure import JobFailure
from coord.recipes.queue.storage import Content, QueueEntry, QueueKeys


def store_keys(client: coord.Client, puts: Iterable[Put]) -> None:
    """Write the keys in transactions of 1,000."""
    remaining = iter(puts)
    while batch := tuple(islice(remaining, 1000)):
        client.txn().then(*group_operations(batch)).commit()


def store_jobs(client: coord.Client, queue: str, count: int, state: str) -> None:
    """Fill a new queue with jobs that are "ready", "dead" or "finished". The last leave only their deleted keys."""
    if state == "ready":  # their keys must match the revisions at which they are written
        client.queue(queue).put_many(range(count), timeout=None)
        return

    keys = QueueKeys(queue)
    store_keys(client, (put for number in range(count) for put in _job(keys, number, state)))
    if state == "finished":
        client.delete(keys.root, prefix=True)


def _job(keys: QueueKeys, number: int, state: str) -> Iterator[Put]:
    """Yield the puts for a dead job, or for every key that a finished job once had."""
    entry = QueueEntry(f"1-1-{number:06x}", slot_revision=number // 500)
    yield Put(keys.job_key(entry.job), Content(b"x" * 100, {"type": "text"}).encode())

    if state == "dead":
        entry = entry._replace(order=entry.slot_revision + 1, attempts=1, failures=1)
        yield Put(keys.dead + entry.job.encode(), entry.encode())
        yield keys.put_failure(entry, JobFailure(attempt=1, at=0.0, host="worker", pid=1, error="mailbox full"))
    else:
        yield keys.put_ready(entry)
        yield Put(keys.taken_key(entry.job))
        yield Put(keys.claims + b"/" + entry.job.encode())
