"""Compaction, which deletes the records of old revisions in the background.

An empty store is at revision 1, and `write` makes one revision for each key, so the first key gets revision 2.
`schedule_compaction` only sets the revision to compact at. The records are deleted as the generator `compact_steps` is
iterated, at most `BATCH` of them per step. `records` counts those that are still stored.
"""

import pytest

from coord.server.mvcc.compaction import BATCH, compact_steps, is_compaction_pending
from coord.server.mvcc.index import HISTORY_ITEM_LEN
from coord.server.mvcc.store import FINISHED_COMPACTION, Store
from coord.server.storage.backend import Bucket
from coord.server.storage.memory_backend import MemoryBackend
from tests.server.mvcc.reference import read, restored


@pytest.fixture
def backend():
    return MemoryBackend()


@pytest.fixture
def store(backend):
    return Store(backend)


def write(store: Store, *keys: bytes) -> None:
    """Put each key in a revision of its own."""
    for key in keys:
        store.put(key, b"v", lease=0)
        store.commit()


def records(backend: MemoryBackend) -> int:
    """Return the number of records of keys, including old revisions."""
    return sum(1 for _ in backend.scan(Bucket.KEY))


def test_compaction_yields_between_batches(store, backend):
    """Each of 1500 keys is written three times. Deleting the 3000 old records in one step would stall the server."""
    for _ in range(3):
        write(store, *(b"%d" % number for number in range(1500)))

    store.schedule_compaction(store.revision)
    slices = 0
    for _ in compact_steps(store):
        slices += 1

    assert slices >= 3
    assert records(backend) == 1500
    assert not is_compaction_pending(store)


def test_a_key_with_a_long_history_is_compacted_in_batches(store, backend):
    """All 3500 records belong to one key, so pausing only between keys would delete them in a single step."""
    write(store, *[b"k"] * 3500)
    store.schedule_compaction(store.revision)

    left = []
    for _ in compact_steps(store):
        old_revisions_in_index = len(store.index.history[b"k"]) // HISTORY_ITEM_LEN
        left.append((records(backend), old_revisions_in_index))

    # Each step deletes `BATCH` records. The index has one fewer, because its history omits the current revision.
    assert left == [(count, count - 1) for count in range(3500 - BATCH, 1, -BATCH)]
    assert records(backend) == 1


def test_compaction_continues_after_a_restart(store, backend):
    # The key a gets revisions 2 and 3, and b gets 4 and 5.
    write(store, b"a", b"a", b"b", b"b")
    store.schedule_compaction(4)

    # The process restarts before any record was deleted.
    copy = backend.copy()
    again = restored(copy)
    assert again.compact_revision == 4
    assert is_compaction_pending(again)

    for _ in compact_steps(again):
        pass
    assert not is_compaction_pending(again)

    # `store` has not removed anything. Of its revisions of a, only those from 3 on are left in `again`.
    assert again.index.revisions(b"a", since=0, limit=9) == store.index.revisions(b"a", since=3, limit=9)
    assert not is_compaction_pending(restored(copy))


def test_a_compaction_scheduled_meanwhile_is_included(store, backend):
    """A second compaction is scheduled after the first has taken one step. The same generator finishes both."""
    write(store, *[b"k"] * 2500)

    store.schedule_compaction(1500)
    work = compact_steps(store)
    next(work)

    store.schedule_compaction(2400)
    for _ in work:
        pass
    assert store.finished_compaction == 2400
    assert records(backend) == 2501 - 2400 + 1  # revisions 2400 to 2501


def test_a_read_in_progress_delays_the_compaction(store, backend):
    """A long read pins the store before the compaction is scheduled, so revision 2 stays readable until it ends."""
    write(store, b"k", b"k", b"k")

    with store.pinned():
        store.schedule_compaction(4)
        work = compact_steps(store)
        for _ in range(5):
            next(work)
        assert read(store, start=b"k", end=None, revision=2)

    for _ in work:
        pass
    assert records(backend) == 1


def test_a_read_at_the_compact_revision_delays_nothing(store):
    """A read that begins after the compaction was scheduled cannot need the old records."""
    write(store, b"k", b"k", b"k")
    store.schedule_compaction(4)
    with store.pinned():
        # The two old records fit in one batch, so the compaction would yield only to wait for the read.
        assert list(compact_steps(store)) == []
    assert not is_compaction_pending(store)


def test_the_finished_compaction_is_stored_and_sealed(store, backend):
    """The compaction records in the backend that it has finished. It is not a log entry, so the backend's applied
    position, which `seal` sets to index 9 and term 1, must stay as it is.
    """
    backend.seal(index=9, term=1)
    write(store, b"k", b"k")

    store.schedule_compaction(3)
    for _ in compact_steps(store):
        pass
    assert backend.get(Bucket.META, FINISHED_COMPACTION) is not None
    assert backend.applied == (9, 1)
