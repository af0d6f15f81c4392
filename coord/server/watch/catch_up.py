"""Reads a lagging watcher's missed events from the store.

The numbers that the generators yield, and the budgets, are units of work; see `coord.server.runtime.steps`. A revision
key identifies one change in the store: it has the revision (`main`) and the change's position in it.
"""

from collections.abc import Callable, Iterable
from heapq import heapify, heappop, heappush
from typing import Final

from coord.server.mvcc.records import REVISION_KEY_LEN, main_revision
from coord.server.mvcc.store import Change, Store
from coord.server.runtime.steps import UNIT_BYTES, Steps
from coord.server.watch.events import encode_change
from coord.server.watch.stream import Watcher

REVISIONS_PER_RESPONSE: Final = 1000
BYTES_PER_RESPONSE: Final = 1 << 20
_SMALL_BATCH_BYTES: Final = 1 << 12
_FEW_KEYS: Final = 16
_UNITS_PER_CHANGE: Final = 4

type _Head = tuple[list[bytes], bytes]
"""The revision keys of a key's changes in one revision, and the key."""


def read_backlog(store: Store, watcher: Watcher, budget: int) -> Steps[None]:
    """Read missed events into the watcher's batch until it is full or the budget is spent.

    Events can be found either from the history of the watched keys or by scanning all changes in each revision. The
    history is used if there are few keys, unless the scan could make more progress. Reading stops at a revision
    boundary and advances `watcher.next_revision`.

    Source: etcd server/storage/mvcc/watcher_group.go (eventBatch), watchable_store.go (syncWatchers).
    """
    revisions_behind = store.revision - watcher.next_revision + 1
    if watcher.end == b"":  # a single key
        key_count = 1
    else:
        key_count = store.index.count_with_deleted(watcher.start, watcher.end)

    has_few_keys = key_count <= max(_FEW_KEYS, min(revisions_behind, budget))

    # The history is not used at the compact revision, where a running compaction may still remove records it lists.
    if has_few_keys and watcher.next_revision > store.compact_revision:
        revisions, first_uncovered = _read_key_history(store, watcher, budget)
        # The history is better if it reaches the present, or covers as many revisions as a scan could.
        is_useful = first_uncovered > store.revision or first_uncovered - watcher.next_revision >= budget
        yield key_count + len(revisions)
        if is_useful:
            history = ((main, map(store.load_change, rev_keys)) for main, rev_keys in revisions)
            yield from _add_to_batch(store, watcher, history, end=first_uncovered, budget=budget)
            return

    # Scan all changes, one revision after the other.
    last = min(store.revision, watcher.next_revision + budget - 1)
    log = ((main, store.changes_in(main)) for main in range(watcher.next_revision, last + 1))
    yield from _add_to_batch(store, watcher, log, end=last + 1, budget=budget)


def is_batch_full(watcher: Watcher) -> bool:
    """Return True if the batch should be sent now."""
    return watcher.batch_revisions >= REVISIONS_PER_RESPONSE or watcher.batch_bytes >= BYTES_PER_RESPONSE


def is_batch_small(watcher: Watcher) -> bool:
    """Return True if the batch may be kept in memory while other watchers are served."""
    return watcher.batch_bytes <= _SMALL_BATCH_BYTES


def send_batch(watcher: Watcher, header: Callable[[], bytes]) -> bool:
    """Queue the batch. Return False if the stream is full.

    If the stream is full, the batch is discarded and re-read later. Otherwise a stuck client's thousands of watchers
    would each hold a batch. As in etcd, the header carries the current revision rather than the batch's.
    """
    if not watcher.batch:
        return True

    queued = watcher.stream.enqueue_events(watcher, header(), watcher.batch, watcher.batch_bytes)
    if not queued:
        watcher.next_revision = watcher.batch_first_revision

    watcher.batch = []
    watcher.batch_revisions = 0
    watcher.batch_bytes = 0
    return queued


def _add_to_batch(
    store: Store, watcher: Watcher, revisions: Iterable[tuple[int, Iterable[Change]]], *, end: int, budget: int
) -> Steps[None]:
    """Add the events from (revision, changes) pairs to the batch, until it is full or the budget is spent.

    After the last pair, `watcher.next_revision` is set to `end`.
    """
    cost = 0
    for main, changes in revisions:
        selected = []
        cost += 1
        for change in changes:
            key, record, deleted = change
            size = len(record)
            if watcher.matches(key) and not watcher.options.excludes(deleted):
                event = encode_change(store, main, change, watcher.options.prev_kv)
                selected.append(event)
                size += len(event)
            # `cost` counts against this watcher's budget. The yielded units go to the scheduler.
            cost += 1 + size // UNIT_BYTES
            yield 2 + size // UNIT_BYTES

        watcher.next_revision = main + 1
        if selected:
            if not watcher.batch:  # `send_batch` returns to this revision if the stream is full
                watcher.batch_first_revision = main
            watcher.batch.extend(selected)
            watcher.batch_revisions += 1
            watcher.batch_bytes += sum(map(len, selected))

        if is_batch_full(watcher) or cost >= budget:
            return
    watcher.next_revision = end


def _read_key_history(store: Store, watcher: Watcher, budget: int) -> tuple[list[tuple[int, list[bytes]]], int]:
    """Return the next revisions of the watched keys with their revision keys, and the first revision not covered.

    The histories of the keys are merged until the budget is spent, so the cost does not depend on how the changes are
    distributed among the keys.
    """
    index = store.index
    if watcher.end == b"":  # a single key
        keys = [watcher.start]
    else:
        keys = index.select_with_deleted(watcher.start, watcher.end)

    # A heap with each key's next changes. Revision keys sort by revision, so the oldest is on top.
    heads: list[_Head] = []
    for key in keys:
        if rev_keys := index.revisions(key, watcher.next_revision, limit=1):
            heads.append((rev_keys, key))
    heapify(heads)

    revisions: list[tuple[int, list[bytes]]] = []
    cost = 0
    while heads and cost < budget:
        # Take the oldest revision's changes from every key that has some.
        main = _oldest_revision(heads)
        if main > store.revision:  # a command is between two steps, and the index has only some of its changes
            break

        of_revision: list[bytes] = []
        while heads and _oldest_revision(heads) == main:
            rev_keys, key = heappop(heads)
            of_revision += rev_keys
            if following := index.revisions(key, main + 1, limit=1):
                heappush(heads, (following, key))
        revisions.append((main, sorted(of_revision, key=_without_tombstone_mark)))
        cost += _UNITS_PER_CHANGE * len(of_revision)

    if heads:
        return revisions, _oldest_revision(heads)
    return revisions, store.revision + 1


def _oldest_revision(heads: list[_Head]) -> int:
    rev_keys, _ = heads[0]
    return main_revision(rev_keys[0])


def _without_tombstone_mark(rev_key: bytes) -> bytes:
    return rev_key[:REVISION_KEY_LEN]
