"""Detects jobs that no consumer attends to."""

from __future__ import annotations

import time
from typing import Final

from coord._core.keys import prefix_end
from coord._core.model import KeyValue
from coord.ops import Get, Txn
from coord.recipes._base.keys import all_of
from coord.recipes._base.retry import Retrier
from coord.recipes.queue.listing import read_contents
from coord.recipes.queue.storage import QueueKeys, parse_stored

RECHECK_SECONDS: Final = 0.2
"""The delay before a second check for consumers, because a busy one has no key between two jobs."""

_MAX_PRIORITIES: Final = 256


async def unattended_for(keys: QueueKeys, threshold: float, retrier: Retrier) -> float | None:
    """Return how long the oldest ready job has waited, if that exceeds `threshold` and there is no consumer."""
    if await _has_consumer(keys, retrier):
        return None
    first = await _first_jobs(keys, retrier)
    entries = [entry for item in first if (entry := parse_stored(keys, item))]
    contents = await read_contents(keys, entries, retrier)
    # A due job stays among the delayed ones until a consumer moves it.
    ready_at = [due / 1000 for item in first if (due := keys.parse_due(item.key))]
    delayed = {entry.job for item in first if item.key.startswith(keys.delayed) and (entry := parse_stored(keys, item))}
    ready_at += [
        max(content.put_at, entry.due / 1000)
        for entry in entries
        if entry.job not in delayed and (content := contents.get(entry.job)) and content.put_at
    ]
    if not ready_at or (waited := time.time() - min(ready_at)) <= threshold:
        return None
    await retrier.backend.sleep(until=retrier.backend.now() + RECHECK_SECONDS)
    unchanged = set(first) <= set(await _first_jobs(keys, retrier))
    return waited if unchanged and not await _has_consumer(keys, retrier) else None


async def _has_consumer(keys: QueueKeys, retrier: Retrier) -> bool:
    prefixes = (keys.consumer_queue + b"/", keys.claims + b"/")
    found = await retrier.txn(Txn(then=tuple(Get(*all_of(prefix), count_only=True) for prefix in prefixes)))
    return bool(found.range(0).count or found.range(1).count)


async def _first_jobs(keys: QueueKeys, retrier: Retrier) -> list[KeyValue]:
    """Return the next delayed job, one whose consumer has died, and the first ready job of each priority."""
    found: list[KeyValue] = []
    for prefix in (keys.delayed, keys.taken_jobs):
        found += (await retrier.read(Get(*all_of(prefix), limit=1))).items
    start, end = all_of(keys.ready)
    for _ in range(_MAX_PRIORITIES):
        if (item := (await retrier.read(Get(start, end, limit=1))).first) is None:
            break
        found.append(item)
        start = prefix_end(item.key[: len(keys.ready) + len("00/")])
    return found
