"""Removes compacted revisions from the index and the backend, in steps."""

from typing import Final

from coord.server.mvcc.store import Store
from coord.server.runtime.steps import WAIT, Steps

BATCH: Final = 250
"""The number of records deleted, or keys examined, in one step."""


def is_compaction_pending(store: Store) -> bool:
    """Return True if a compaction is scheduled but not finished."""
    return store.finished_compaction < store.compact_revision


def compact_steps(store: Store) -> Steps[None]:
    """Remove everything below the compact revision.

    The compact revision is replicated through the log. Removing the data is up to each member: it may lag behind, and
    it continues after a restart. Only keys that have a history are examined, so a store whose keys are written once is
    compacted for free.

    A compaction that is scheduled meanwhile is included. The generator may be abandoned at any step and started again.

    Source: etcd server/storage/mvcc/kvstore_compaction.go.
    """
    while is_compaction_pending(store):
        target = store.compact_revision
        # Long reads that began before the compaction still need the data. They end by themselves.
        while store.is_pinned_below(target):
            yield WAIT
        yield from _compact_index(store, target)
        store.finish_compaction(target)


def _compact_index(store: Store, target: int) -> Steps[None]:
    for looked_at, key in enumerate(list(store.index.history), 1):
        more = True
        while more:  # a single key may have a million revisions
            more = store.compact_key(key, target, BATCH)
            while store.pending_deletes >= BATCH:
                store.delete_compacted(BATCH)
                yield BATCH
        if not looked_at % BATCH:
            yield BATCH
    while store.delete_compacted(BATCH):
        yield BATCH
