"""Incrementally removes compacted revisions from the index and the backend."""

from typing import Final

from coord.server.mvcc.store import Store
from coord.server.runtime.steps import WAIT, Steps

BATCH: Final = 250
"""The number of records deleted, or keys examined, in one step."""


def is_compaction_pending(store: Store) -> bool:
    """Return True if a compaction is scheduled but has not finished."""
    return store.finished_compaction < store.compact_revision


def compact_steps(store: Store) -> Steps[None]:
    """Remove everything below the compact revision.

    The compact revision is replicated through the log, but each member removes the data independently: removal may lag
    behind, and it resumes after a restart. Only keys with a history are examined, so compacting write-once keys costs
    nothing.

    Compactions scheduled while this one is running are picked up too. The generator can be abandoned at any step and
    restarted.

    Source: etcd server/storage/mvcc/kvstore_compaction.go.
    """
    while is_compaction_pending(store):
        target = store.compact_revision
        # Long reads that started before the compaction still need the data, so wait for them to finish.
        while store.is_pinned_below(target):
            yield WAIT

        yield from _compact_index(store, target)
        store.finish_compaction(target)


def _compact_index(store: Store, target: int) -> Steps[None]:
    """Compact every key that has a history, and delete the records that this drops from the index."""
    for examined, key in enumerate(list(store.index.history), 1):
        more = True
        while more:  # a single key may have a million revisions
            more = store.compact_key(key, target, BATCH)
            while store.pending_deletes >= BATCH:
                store.delete_compacted(BATCH)
                yield BATCH

        if examined % BATCH == 0:
            yield BATCH

    while store.delete_compacted(BATCH):
        yield BATCH
