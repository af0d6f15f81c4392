"""The checksum of a store (HashKV), which members compare to detect corruption.

`hash_steps` is a generator that yields the units of work of each step, and `digest` runs it to its end. An empty store
is at revision 1, and each commit adds one.
"""

import google_crc32c.python
from google_crc32c import extend as crc32c

from coord.server.mvcc.compaction import compact_steps
from coord.server.mvcc.hash import hash_steps
from coord.server.mvcc.store import Store
from coord.server.runtime.steps import finish
from coord.server.storage.backend import Bucket
from coord.server.storage.memory_backend import MemoryBackend


def digest(store: Store, revision: int) -> int:
    return finish(hash_steps(store, revision))


def test_without_the_compiled_extension_the_hash_is_the_same_and_takes_small_steps(monkeypatch):
    """Pure Python computes a CRC slowly, so a value of 100 KiB, which takes one step in C, is hashed in parts."""
    store = Store(MemoryBackend())
    store.put(b"a", bytes(range(256)) * 400, lease=0)
    store.commit()

    compiled = digest(store, revision=2)
    assert len(list(hash_steps(store, revision=2))) == 1

    monkeypatch.setattr(google_crc32c, "implementation", "python")
    monkeypatch.setattr(google_crc32c, "extend", google_crc32c.python.extend)
    assert digest(store, revision=2) == compiled

    # Six full parts of 16 KiB precede the remainder. Each costs 2 units, plus one for every 32 bytes.
    assert list(hash_steps(store, revision=2))[:-1] == [514] * 6


def test_the_hash_covers_revision_keys_and_records_up_to_the_revision():
    backend = MemoryBackend()
    store = Store(backend)
    for key in (b"a", b"b"):
        store.put(key, b"1", lease=0)
    store.commit()
    store.delete([b"a"])
    store.commit()

    up_to_two = digest(store, revision=2)

    # As in etcd: the CRC of the bucket's name, followed by each stored key and record.
    expected = crc32c(0, b"key")
    for stored, record in backend.scan(Bucket.KEY):
        expected = crc32c(crc32c(expected, stored), record)

    # The hash at revision 2 differs, because it leaves out the deletion in revision 3.
    assert digest(store, revision=3) == expected != up_to_two


def test_a_tombstone_at_the_compact_revision_is_not_hashed():
    """A compaction keeps the record of a deletion (a tombstone) at exactly its revision, but a member with an older
    version may have dropped it. Two stores that differ only in this must not look corrupt.
    """
    one = Store(MemoryBackend())
    two = Store(MemoryBackend())
    for store in (one, two):
        store.put(b"keep", b"", lease=0)
        store.put(b"gone", b"", lease=0)
        store.commit()
        store.delete([b"gone"])
        store.commit()
        store.schedule_compaction(3)
        for _ in compact_steps(store):
            pass

    two.compact_key(b"gone", revision=4)  # as an older member would have dropped it
    two.delete_compacted(limit=9)
    assert digest(one, revision=3) == digest(two, revision=3)


def test_without_live_keys_the_hash_covers_what_the_last_compaction_kept():
    """The only key is put in revisions 2 and 3 and deleted in 4, and the store is compacted at 3.

    Revision 3 is hashed although its key no longer exists, both before and after the old record is removed. This is as
    in etcd 3.5: its set of revisions to keep is then empty, and it skips nothing.
    """
    store = Store(MemoryBackend())
    for value in (b"1", b"2"):
        store.put(b"k", value, lease=0)
        store.commit()
    store.schedule_compaction(3)
    store.delete([b"k"])
    store.commit()

    before_removal = digest(store, revision=4)
    for _ in compact_steps(store):
        pass

    expected = crc32c(0, b"key")
    for main in (3, 4):
        for stored, record, _ in store.scan_revision(main):
            expected = crc32c(crc32c(expected, stored), record)
    assert digest(store, revision=4) == before_removal == expected


def test_a_compaction_during_hashing_does_not_change_the_hash():
    """Each of 300 keys is written twice, so the compaction would delete records that the hashing has yet to read."""
    store = Store(MemoryBackend())
    for number in range(600):
        store.put(b"%d" % (number % 300), b"v" * 100, lease=0)
        store.commit()
    whole = digest(store, store.revision)

    # The hashing has begun when the compaction starts.
    work = hash_steps(store, store.revision)
    next(work)
    store.schedule_compaction(store.revision)
    compaction = compact_steps(store)
    for _ in range(5):
        next(compaction)

    assert finish(work) == whole
    for _ in compaction:
        pass
    assert store.finished_compaction == store.revision


def test_hashing_a_large_store_takes_several_steps():
    store = Store(MemoryBackend())
    for number in range(1200):
        store.put(b"%d" % number, b"v" * 100, lease=0)
        store.commit()
    whole = digest(store, store.revision)

    work = hash_steps(store, store.revision)
    assert sum(1 for _ in work) >= 2

    # A write during the hashing does not change the result.
    work = hash_steps(store, store.revision)
    next(work)
    store.put(b"later", b"v", lease=0)
    store.commit()

    assert finish(work) == whole
