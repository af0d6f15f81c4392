"""Compact: which revisions are accepted, what can be read afterwards, and what is never lost.

`fresh(*flags)` starts an empty server for one test and returns a raw gRPC connection to it. `compacting` is a
connection to a shared server that tests may compact. `prefix` is a key that no other test uses, and no key begins with
it yet. `refused(ERROR)` asserts that its block fails with exactly that gRPC code and message.
"""

from tests.conformance.errors import COMPACTED, FUTURE
from tests.conformance.wire import end_of, keys, refused


def test_fresh_store_begins_at_revision_one(fresh):
    wire = fresh()
    assert wire.revision() == 1
    assert wire.put(b"k").header.revision == 2


def test_compact_of_a_fresh_store(fresh):
    """A new store is at revision 1. Revisions 0 and 1 can each be compacted once, and 2 does not exist yet."""
    wire = fresh()

    wire.compact(0)
    with refused(COMPACTED):
        wire.compact(0)

    wire.compact(1)
    with refused(COMPACTED):
        wire.compact(1)

    with refused(FUTURE):
        wire.compact(2)


def test_compact_of_a_negative_revision(fresh):
    """A store that was never compacted has the compact revision -1, so even there -1 counts as compacted."""
    with refused(COMPACTED):
        fresh().compact(-1)


def test_future_revision_is_refused(compacting, prefix):
    revision = compacting.put(prefix).header.revision
    with refused(FUTURE):
        compacting.compact(revision + 1)


def test_same_revision_twice_is_refused(compacting, prefix):
    revision = compacting.put(prefix).header.revision
    compacting.compact(revision)
    with refused(COMPACTED):
        compacting.compact(revision)


def test_compact_does_not_raise_the_revision(compacting, prefix):
    compacting.put(prefix)
    revision = compacting.put(prefix).header.revision

    response = compacting.compact(revision - 1)
    assert response.header.revision == revision
    assert compacting.revision() == revision


def test_reading_below_the_compacted_revision_is_refused(compacting, prefix):
    old = compacting.put(prefix, b"1").header.revision
    compacting.compact(compacting.put(prefix, b"2").header.revision)
    with refused(COMPACTED):
        compacting.range(prefix, revision=old)


def test_reading_exactly_at_the_compacted_revision_is_allowed(compacting, prefix):
    compacting.put(prefix, b"1")
    at = compacting.put(prefix, b"2").header.revision
    compacting.put(prefix, b"3")
    compacting.compact(at)
    assert compacting.get(prefix, revision=at).value == b"2"


def test_live_keys_survive_with_their_numbers(compacting, prefix):
    """The key was last written before the compacted revision, and keeps its value, its version and both revisions."""
    compacting.put(prefix, b"1")
    compacting.put(prefix, b"2")
    before = compacting.get(prefix)
    compacting.put(prefix + b"x")
    compacting.compact(compacting.revision(), physical=True)
    assert compacting.get(prefix) == before


def test_deleted_keys_stay_deleted(compacting, prefix):
    compacting.put(prefix)
    compacting.delete(prefix)
    compacting.compact(compacting.revision(), physical=True)
    assert compacting.range(prefix).count == 0
    compacting.put(prefix)

    # Nothing of the old key is left, so the new one counts from 1.
    assert compacting.get(prefix).version == 1


def test_a_key_that_is_recreated_before_and_after_the_compacted_revision(compacting, prefix):
    """The key is created three times: before, exactly at and after the compacted revision, with a deletion in between
    each time. The second life, its end and the third must stay readable.
    """
    compacting.put(prefix, b"first")
    compacting.delete(prefix)
    at = compacting.put(prefix, b"second").header.revision
    compacting.delete(prefix)
    compacting.put(prefix, b"third")

    compacting.compact(at, physical=True)
    assert compacting.get(prefix, revision=at).value == b"second"
    assert compacting.range(prefix, revision=at + 1).count == 0
    assert compacting.get(prefix).value == b"third"


def test_lease_of_a_key_survives(compacting, prefix):
    """The put that attached the key lies before the compacted revision. Revoking the lease must still
    delete the key.
    """
    lease = compacting.grant(ttl=600).ID
    compacting.put(prefix, lease=lease)
    compacting.put(prefix + b"x")

    compacting.compact(compacting.revision(), physical=True)
    assert list(compacting.time_to_live(lease, keys=True).keys) == [prefix]
    compacting.revoke(lease)
    assert compacting.range(prefix).count == 0


def test_prefix_at_the_compacted_revision(compacting, prefix):
    """At the compacted revision, b has just been deleted and c still exists. A read at that revision must show this."""
    for name in (b"a", b"b", b"c"):
        compacting.put(prefix + name)
    at = compacting.delete(prefix + b"b").header.revision
    compacting.delete(prefix + b"c")

    compacting.compact(at, physical=True)
    assert keys(compacting.range(prefix, end_of(prefix), revision=at).kvs) == [prefix + b"a", prefix + b"c"]


def test_revision_and_compaction_survive_a_restart(fresh):
    wire = fresh()
    old = wire.put(b"k", b"1").header.revision
    wire.put(b"k", b"2")
    last = wire.delete(b"k").header.revision
    wire.compact(last, physical=True)

    wire.server.restart()
    assert wire.revision() == last  # even though only a compacted tombstone had that revision
    with refused(COMPACTED):
        wire.range(b"k", revision=old)
    with refused(COMPACTED):
        wire.compact(last)
    assert wire.put(b"k").header.revision == last + 1
