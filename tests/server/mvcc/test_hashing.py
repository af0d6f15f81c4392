from __future__ import annotations

from coord.server.mvcc.compaction import compact_steps
from coord.server.mvcc.hash import crc32c, hash_steps
from coord.server.mvcc.store import Store
from coord.server.runtime.steps import finish
from coord.server.storage.backend import Bucket
from coord.server.storage.memory_backend import MemoryBackend


def digest(store: Store, revision: int) -> int:
    return finish(hash_steps(store, revision))


def test_crc32c_has_the_value_of_its_standard():
    # RFC 3720 B.4: 32 bytes of zeroes, and of 0xff
    assert crc32c(0, b"\0" * 32) == 0x8A9136AA
    assert crc32c(0, b"\xff" * 32) == 0x62A8AB43
    assert crc32c(0, b"") == 0
    assert crc32c(crc32c(0, b"1234"), b"56789") == crc32c(0, b"123456789") == 0xE3069283


def test_it_covers_revision_keys_and_records_up_to_the_revision():
    backend = MemoryBackend()
    store = Store(backend)
    for key in (b"a", b"b"):
        store.put(key, b"1", 0)
    store.commit()
    store.delete([b"a"])
    store.commit()
    up_to_two = digest(store, 2)
    expected = crc32c(0, b"key")
    for stored, record in backend.scan(Bucket.KEY):
        expected = crc32c(crc32c(expected, stored), record)
    assert digest(store, 3) == expected != up_to_two


def test_a_tombstone_at_the_compact_revision_is_not_hashed():
    one, two = Store(MemoryBackend()), Store(MemoryBackend())
    for store in (one, two):
        store.put(b"keep", b"", 0)
        store.put(b"gone", b"", 0)
        store.commit()
        store.delete([b"gone"])
        store.commit()
        store.schedule_compaction(3)
        for _ in compact_steps(store):
            pass
    two.compact_key(b"gone", 4)  # as an older member would have dropped it
    two.delete_compacted(9)
    assert digest(one, 3) == digest(two, 3)


def test_without_live_keys_the_hash_covers_what_the_last_compaction_kept():
    """As in etcd 3.5: its set of revisions to keep is then empty, and it skips nothing."""
    store = Store(MemoryBackend())
    for value in (b"1", b"2"):
        store.put(b"k", value, 0)
        store.commit()
    store.schedule_compaction(3)
    store.delete([b"k"])
    store.commit()
    unscrubbed = digest(store, 4)
    for _ in compact_steps(store):
        pass
    expected = crc32c(0, b"key")
    for main in (3, 4):
        for stored, record, _ in store.scan_revision(main):
            expected = crc32c(crc32c(expected, stored), record)
    assert digest(store, 4) == unscrubbed == expected


def test_a_compaction_during_hashing_does_not_change_the_hash():
    store = Store(MemoryBackend())
    for number in range(600):
        store.put(b"%d" % (number % 300), b"v" * 100, 0)
        store.commit()
    whole = digest(store, store.revision)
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


def test_it_yields_in_a_large_store():
    store = Store(MemoryBackend())
    for number in range(1200):
        store.put(b"%d" % number, b"v" * 100, 0)
        store.commit()
    whole = digest(store, store.revision)
    work = hash_steps(store, store.revision)
    assert sum(1 for _ in work) >= 2
    work = hash_steps(store, store.revision)
    next(work)
    store.put(b"later", b"v", 0)
    store.commit()
    assert finish(work) == whole
