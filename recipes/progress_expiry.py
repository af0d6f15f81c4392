"""Deletes the progress of jobs that are over.

Nothing runs on the server, so each worker deletes a batch of expired keys when it starts a part. It finds them in an
index below ``coord/progressed/``. An *entry* has a time in its key and the key of a part as its value, and is *due* an
hour after that time.

A job is deleted as a whole, once none of its parts has run for an hour. While a job goes on, a due entry is postponed,
each time to twice the age of its part. So that a name which is used forever does not grow without limit, an attempt
that another has replaced is deleted instead, and so is any part after a week.

A crash writes nothing that would show when it happened. A job with a crashed part therefore gets an *idle entry* when
it is first found idle, and is deleted only when that is due.
"""

from __future__ import annotations

import json
import os
import re
from collections import defaultdict
from typing import Final

from coord._core.keys import prefix_end
from coord._core.model import KeyValue
from coord.ops import Attribute, Compare, Delete, Get, Op, Order, Put, Relation, Target, Txn, exists, missing, unchanged
from coord.recipes._base.keys import all_of, milliseconds
from coord.recipes._base.records import none_if_invalid
from coord.recipes._base.retry import Retrier

ROOT: Final = b"coord/progress/"
INDEX: Final = b"coord/progressed/"

# The keys of a job are `<ROOT><job>/<stage><part>/<run>`, with one of these stages.
BEGUN: Final = b"begun/"
LIVE: Final = b"live/"
ENDED: Final = b"ended/"

HOUR: Final = 3600.0
MAX_AGE_HOURS: Final = 7 * 24

BATCH: Final = 50
"""The number of entries for one transaction. etcd allows 128 operations, and each entry needs two."""

_IDLE: Final = b"-idle"
_POSTPONED: Final = re.compile(rb"-([0-9]{1,3})h$")  # the age of the part when the entry is due


def entry_key(at: float, name: bytes) -> bytes:
    """Return the key of an entry. The time has a fixed width, so that the keys sort by it."""
    return INDEX + b"%016x-%s" % (milliseconds(at), name)


async def delete_expired(retrier: Retrier, now: float) -> int:
    """Process a batch of due entries, and return a current revision."""
    # The entry that was written last comes first, because it can delete its whole job, however many entries that has.
    due_before = entry_key(max(0.0, now - HOUR), b"")
    due = await retrier.read(Get(INDEX, due_before, limit=BATCH, order=Order.DESCEND, target=Target.MOD))

    by_job: dict[bytes, list[KeyValue]] = defaultdict(list)
    for entry in due.items:
        if entry.value.startswith(ROOT):  # another application may have written it, and named a key of its own
            name, _, _ = entry.value.removeprefix(ROOT).partition(b"/")
            by_job[ROOT + name + b"/"].append(entry)

    if by_job:
        replaced = await _find_replaced(retrier, by_job)
        await retrier.txn(Txn(then=tuple(_process(job, entries, replaced, now) for job, entries in by_job.items())))
    return due.header.revision


async def _find_replaced(retrier: Retrier, by_job: dict[bytes, list[KeyValue]]) -> set[bytes]:
    """Return the keys of the attempts that began before the one that was the last to end their part.

    The order of the writes does not show that, because a stalled worker can end after its replacement.
    """
    last_ended: dict[bytes, Get] = {}  # by the key of an attempt
    for job, entries in by_job.items():
        for entry in entries:
            part, _, _ = _part_and_run(job, entry.value).partition(b"/")
            ended = all_of(job + ENDED + part + b"/")
            last_ended[entry.value] = Get(*ended, limit=1, order=Order.DESCEND, target=Target.MOD)

    reads = tuple(dict.fromkeys([*map(Get, last_ended), *last_ended.values()]))
    result = await retrier.txn(Txn(then=reads))
    began = {read: _began_at(result.range(position).first) or 0 for position, read in enumerate(reads)}
    return {key for key, last in last_ended.items() if began[Get(key)] < began[last]}


@none_if_invalid
def _began_at(attempt: KeyValue | None) -> int:
    """Return the revision at which an attempt began, or 0 if it is missing."""
    return 0 if attempt is None else int(json.loads(attempt.value)["since"])


def _process(job: bytes, entries: list[KeyValue], replaced: set[bytes], now: float) -> Txn:
    """Return the request that deletes a job if it is idle, and otherwise decides on each part. The newest is first."""
    idle_entries = [entry for entry in entries if entry.key.endswith(_IDLE)]
    newest, *_ = idle_entries or entries
    is_idle = (_unwritten(job + LIVE), _unwritten(job, since=newest.mod_revision))
    is_over = is_idle if idle_entries else (*is_idle, _unwritten(job + BEGUN))

    mark_as_idle = Txn(compares=is_idle, then=(_new_entry(job, now, _IDLE),))
    parts = [_keep_or_delete(job, entry, replaced, now) for entry in entries if entry not in idle_entries]
    decide = Txn(compares=is_over, then=(Delete(*all_of(job)),), otherwise=(mark_as_idle, *parts))

    # The condition fails if another worker, or an earlier copy of this request, has processed these entries.
    return Txn(compares=(unchanged(newest.key, newest),), then=(decide, *(Delete(entry.key) for entry in entries)))


def _keep_or_delete(job: bytes, entry: KeyValue, replaced: set[bytes], now: float) -> Txn:
    """Return the request for a due entry whose job goes on."""
    key = entry.value
    age = int(match[1]) if (match := _POSTPONED.search(entry.key)) else 1

    if_over: Op = Delete(key)
    if age < MAX_AGE_HOURS and key not in replaced:
        next_age = min(2 * age, MAX_AGE_HOURS)
        postpone = _new_entry(key, now + (next_age - age - 1) * HOUR, b"-%dh" % next_age)
        if_over = Txn(compares=(exists(key),), then=(postpone,))

    # A part that still runs does not age. It keeps an entry, so that its job is deleted even if it crashes.
    live_key = job + LIVE + _part_and_run(job, key)
    return Txn(compares=(missing(live_key),), then=(if_over,), otherwise=(_new_entry(key, now),))


def _part_and_run(job: bytes, key: bytes) -> bytes:
    """Return what follows the stage in a key of the job."""
    return key.removeprefix(job).partition(b"/")[2]


def _new_entry(key: bytes, at: float, suffix: bytes = b"") -> Put:
    return Put(entry_key(at, os.urandom(8).hex().encode() + suffix), key)


def _unwritten(prefix: bytes, since: int = 0) -> Compare:
    """Return the condition that no existing key with this prefix was written after a revision."""
    return Compare(prefix, Attribute.MOD, Relation.LESS, since + 1, range_end=prefix_end(prefix))
