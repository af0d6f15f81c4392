"""DeleteRange: which keys are deleted, the response, and its revision.

`wire` sends raw gRPC requests, without coord's client, to a shared server. `fresh(*flags)` starts an empty server for
one test and returns such a connection to it. `prefix` is a key that no other test uses, and no key begins with it yet.
`lease(ttl=600, lease_id=0)` grants a lease and returns its ID. `refused(ERROR)` asserts that its block fails with
exactly that gRPC code and message.

`fill` puts each name below the prefix, with the value b"v" + name. A range end of NUL means "no upper bound".
"""

import pytest

from tests.conformance.errors import KEY_NOT_PROVIDED
from tests.conformance.wire import end_of, keys, op_put, pairs, refused


def fill(wire, prefix, names):
    for name in names:
        wire.put(prefix + name, b"v" + name)


def test_delete_raises_the_revision_by_one(wire, prefix):
    fill(wire, prefix, [b"a", b"b", b"c"])
    before = wire.revision()
    response = wire.delete(prefix, end_of(prefix))
    assert response.deleted == 3
    assert response.header.revision == before + 1


def test_delete_of_nothing_does_not_raise_the_revision(wire, prefix):
    before = wire.revision()
    response = wire.delete(prefix)
    assert response.deleted == 0
    assert response.header.revision == before
    assert wire.revision() == before


def test_delete_of_a_range_leaves_its_end(wire, prefix):
    fill(wire, prefix, [b"a", b"b", b"c"])
    assert wire.delete(prefix + b"a", prefix + b"c").deleted == 2
    assert keys(wire.range(prefix, end_of(prefix)).kvs) == [prefix + b"c"]


def test_deleted_key_is_still_there_in_the_past(wire, prefix):
    before = wire.put(prefix, b"v").header.revision
    wire.delete(prefix)
    assert wire.get(prefix, revision=before).value == b"v"


def test_key_is_gone_at_the_revision_of_its_delete(wire, prefix):
    wire.put(prefix, b"v")
    deleted = wire.delete(prefix).header.revision
    assert wire.range(prefix, revision=deleted).count == 0


def test_previous_values_in_key_order(wire, prefix):
    fill(wire, prefix, [b"c", b"a", b"b"])
    response = wire.delete(prefix, end_of(prefix), prev_kv=True)
    assert pairs(response.prev_kvs) == [(prefix + name, b"v" + name) for name in (b"a", b"b", b"c")]


def test_previous_values_are_absent_unless_asked(wire, prefix):
    fill(wire, prefix, [b"a"])
    assert list(wire.delete(prefix, end_of(prefix)).prev_kvs) == []


def test_reversed_range_deletes_nothing(wire, prefix):
    fill(wire, prefix, [b"a", b"b"])
    assert wire.delete(prefix + b"b", prefix + b"a").deleted == 0
    assert wire.delete(prefix + b"a", prefix + b"a").deleted == 0
    assert wire.range(prefix, end_of(prefix)).count == 2


def test_open_end_deletes_all_keys_from_there(fresh):
    wire = fresh()
    fill(wire, b"", [b"a", b"b", b"\xff"])
    assert wire.delete(b"b", b"\0").deleted == 2
    assert keys(wire.range(b"\0", b"\0").kvs) == [b"a"]

    wire.put(b"z")
    assert wire.delete(b"\0", b"\0").deleted == 2
    assert wire.range(b"\0", b"\0").count == 0


@pytest.mark.parametrize("end", [b"", b"z", b"\0"], ids=repr)
def test_empty_key_is_refused(wire, end):
    with refused(KEY_NOT_PROVIDED):
        wire.delete(b"", end)


def test_delete_detaches_from_the_lease(wire, prefix, lease):
    """The key is deleted and then created again without a lease. Revoking the old lease must not delete the new key."""
    attached = lease()
    wire.put(prefix, lease=attached)
    wire.delete(prefix)
    assert list(wire.time_to_live(attached, keys=True).keys) == []

    wire.put(prefix, b"new")
    wire.revoke(attached)
    assert wire.get(prefix).value == b"new"


def test_a_long_deletion_is_one_revision_for_readers_and_watchers(wire, prefix):
    """One request deletes 3,000 keys. However the server divides that work, it must appear as a single revision."""
    names = [prefix + b"%04d" % number for number in range(3000)]
    for at in range(0, len(names), 100):
        wire.txn(success=[op_put(name, b"v") for name in names[at : at + 100]])
    stream = wire.watch()
    stream.create(prefix, end_of(prefix))
    before = wire.revision()

    response = wire.delete(prefix, end_of(prefix))
    assert response.deleted == 3000
    assert response.header.revision == before + 1

    assert wire.range(prefix, end_of(prefix)).count == 0
    assert wire.range(prefix, end_of(prefix), revision=before, count_only=True).count == 3000

    # A key that is created again starts at version 1, and its event follows all the deletions.
    again = wire.put(names[7], b"again").header.revision
    assert wire.get(names[7]).version == 1
    events = stream.events(3001)
    assert [(event.kv.key, event.kv.mod_revision) for event in events[:-1]] == [(name, before + 1) for name in names]
    assert events[-1].kv.value == b"again"
    assert events[-1].kv.mod_revision == again
