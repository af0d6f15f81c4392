"""What the multi-version store writes to its backend, and what it reads from there after a restart.

An empty store is at revision 1. The helpers `put` and `delete` each commit one revision and return it. `restored`
builds a new store from the backend, as a restart does. A tombstone is the record of a deletion.
"""

import pytest

from coord.server.mvcc.records import encode_record, encode_tombstones, revision_key
from coord.server.mvcc.store import Store
from coord.server.runtime.invariant import InvariantBroken
from coord.server.runtime.steps import finish
from coord.server.storage.backend import Bucket
from coord.server.storage.memory_backend import MemoryBackend
from tests.server.mvcc.reference import restored


def put(store: Store, key: bytes, value: bytes = b"v", lease: int = 0) -> int:
    store.put(key, value, lease)
    return store.commit()


def delete(store: Store, key: bytes) -> int:
    store.delete([key])
    return store.commit()


@pytest.fixture
def backend():
    return MemoryBackend()


@pytest.fixture
def store(backend):
    return Store(backend)


def test_the_keys_on_disk_are_etcds(store, backend):
    put(store, b"k", b"v")
    delete(store, b"k")

    # A key is the revision (8 bytes), "_", the position within the revision (8 bytes), and "t" for a deletion.
    assert [(key.hex(), value) for key, value in backend.scan(Bucket.KEY)] == [
        (
            "0000000000000002" + "5f" + "0000000000000000",
            encode_record(b"k", create=2, mod=2, version=1, value=b"v", lease=0),
        ),
        ("0000000000000003" + "5f" + "0000000000000000" + "74", encode_tombstones([b"k"])[0]),
    ]


def test_the_revision_does_not_go_back_over_compacted_tombstones(store, backend):
    """A restart takes the revision from the newest record. With no record left, it must use the compact revision."""
    put(store, b"k")
    delete(store, b"k")
    put(store, b"l")
    delete(store, b"l")

    # Compact, and delete every record that is left.
    store.schedule_compaction(5)
    for key in (b"k", b"l"):
        store.compact_key(key, revision=5)
    store.delete_compacted(limit=99)
    for stored, _ in list(backend.scan(Bucket.KEY)):
        backend.delete(Bucket.KEY, stored)

    assert restored(backend).revision == 5


def test_a_restored_store_knows_leases_of_live_keys(store, backend):
    """`load` returns the lease of each key. Only a key's last write counts, and keys without a lease are left out."""
    put(store, b"kept", lease=5)
    put(store, b"moved", lease=5)
    put(store, b"moved", lease=6)
    put(store, b"cleared", lease=5)
    put(store, b"cleared")
    put(store, b"gone", lease=5)
    delete(store, b"gone")
    put(store, b"negative", lease=-7)

    assert finish(Store(backend).load()) == {b"kept": 5, b"moved": 6, b"negative": -7}


def test_an_empty_record_only_raises_the_revision(store, backend):
    """Restoring a snapshot with `--bump-revision` stores such a record. It must not be loaded as a key."""
    put(store, b"k")
    backend.put(Bucket.KEY, revision_key(main=1_000_000, sub=0), b"")
    again = restored(backend)
    assert again.revision == 1_000_000
    assert again.index.select_with_deleted(b"", None) == [b"k"]
    assert put(again, b"k") == 1_000_001


def test_a_missing_record_breaks_an_invariant(store, backend):
    """The record is deleted from the backend while the index still points to it. The key must not just look absent."""
    put(store, b"k")
    backend.delete(Bucket.KEY, revision_key(main=2, sub=0))
    with pytest.raises(InvariantBroken):
        store.get(b"k")
