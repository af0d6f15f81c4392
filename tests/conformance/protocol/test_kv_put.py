"""Put: revisions, versions, previous values, leases, errors.

`wire` sends raw gRPC requests, without coord's client, to a shared server. `prefix` is a key that no other test uses,
and no key begins with it yet. `lease(ttl=600, lease_id=0)` grants a lease and returns its ID. `refused(ERROR)` asserts
that its block fails with exactly that gRPC code and message.
"""

import pytest

from tests.conformance.errors import KEY_NOT_FOUND, KEY_NOT_PROVIDED, LEASE_NOT_FOUND, LEASE_PROVIDED, VALUE_PROVIDED
from tests.conformance.wire import refused


def test_first_put_has_version_one_and_equal_revisions(wire, prefix):
    revision = wire.put(prefix, b"v").header.revision
    kv = wire.get(prefix)
    assert kv.create_revision == revision
    assert kv.mod_revision == revision
    assert kv.version == 1
    assert kv.lease == 0


def test_second_put_keeps_create_revision_and_counts_the_version(wire, prefix):
    first = wire.put(prefix, b"1").header.revision
    second = wire.put(prefix, b"2").header.revision
    kv = wire.get(prefix)
    assert kv.create_revision == first
    assert kv.mod_revision == second
    assert kv.version == 2


def test_every_put_raises_the_revision_by_one(wire, prefix):
    first = wire.put(prefix + b"a").header.revision
    assert wire.put(prefix + b"b").header.revision == first + 1
    assert wire.put(prefix + b"a").header.revision == first + 2


def test_put_of_the_same_value_is_a_change(wire, prefix):
    first = wire.put(prefix, b"same").header.revision
    assert wire.put(prefix, b"same").header.revision == first + 1
    assert wire.get(prefix).version == 2


def test_recreated_key_starts_again_at_version_one(wire, prefix):
    wire.put(prefix)
    wire.put(prefix)
    wire.delete(prefix)

    revision = wire.put(prefix).header.revision
    kv = wire.get(prefix)
    assert kv.create_revision == revision
    assert kv.version == 1


def test_empty_value_is_not_a_missing_key(wire, prefix):
    wire.put(prefix, b"")
    found = wire.range(prefix)
    assert found.count == 1
    assert found.kvs[0].value == b""


@pytest.mark.parametrize("key", [b"\0", b"\xff\xff", b"a\0b", b"\xc3\x28", b"/", b" "], ids=repr)
def test_key_may_be_any_bytes(wire, prefix, key):
    wire.put(prefix + key, b"v")
    assert wire.get(prefix + key).key == prefix + key


@pytest.mark.parametrize("value", [b"\0", bytes(range(256)), b"x" * 100_000], ids=["nul", "all bytes", "100 kB"])
def test_value_may_be_any_bytes(wire, prefix, value):
    wire.put(prefix, value)
    assert wire.get(prefix).value == value


def test_long_key(wire, prefix):
    key = prefix + b"k" * 20_000  # LMDB's 511-byte key limit must not leak
    wire.put(key, b"v")
    assert wire.get(key).value == b"v"
    wire.delete(key)


def test_previous_value_is_absent_for_a_new_key(wire, prefix):
    assert not wire.put(prefix, b"v", prev_kv=True).HasField("prev_kv")


def test_previous_value_is_the_whole_record(wire, prefix):
    revision = wire.put(prefix, b"old").header.revision
    previous = wire.put(prefix, b"new", prev_kv=True).prev_kv
    assert previous.key == prefix
    assert previous.value == b"old"
    assert previous.mod_revision == revision
    assert previous.version == 1


def test_previous_value_is_absent_unless_asked(wire, prefix):
    wire.put(prefix, b"old")
    assert not wire.put(prefix, b"new").HasField("prev_kv")


def test_ignore_value_still_sets_the_lease(wire, prefix, lease):
    wire.put(prefix, b"kept")
    attached = lease()

    wire.put(prefix, lease=attached, ignore_value=True)
    kv = wire.get(prefix)
    assert kv.value == b"kept"
    assert kv.lease == attached


def test_ignore_lease_keeps_the_lease(wire, prefix, lease):
    attached = lease()
    wire.put(prefix, b"old", lease=attached)

    wire.put(prefix, b"new", ignore_lease=True)
    kv = wire.get(prefix)
    assert kv.value == b"new"
    assert kv.lease == attached
    assert list(wire.time_to_live(attached, keys=True).keys) == [prefix]


@pytest.mark.parametrize("option", ["ignore_value", "ignore_lease"])
def test_ignoring_needs_an_existing_key(wire, prefix, option):
    """These options keep the key's current value or lease, and a missing key has neither."""
    with refused(KEY_NOT_FOUND):
        wire.put(prefix, **{option: True})


def test_empty_key_is_refused(wire):
    with refused(KEY_NOT_PROVIDED):
        wire.put(b"", b"v")


def test_value_with_ignore_value_is_refused(wire, prefix):
    wire.put(prefix, b"v")
    with refused(VALUE_PROVIDED):
        wire.put(prefix, b"other", ignore_value=True)


def test_lease_with_ignore_lease_is_refused(wire, prefix, lease):
    wire.put(prefix, b"v")
    with refused(LEASE_PROVIDED):
        wire.put(prefix, b"v", lease=lease(), ignore_lease=True)


@pytest.mark.parametrize("unknown", [987654321, -987654321], ids=["positive", "negative"])
def test_unknown_lease_is_refused(wire, prefix, unknown):
    before = wire.revision()
    with refused(LEASE_NOT_FOUND):
        wire.put(prefix, b"v", lease=unknown)
    assert wire.revision() == before
    assert wire.range(prefix).count == 0


def test_empty_key_is_refused_before_the_value(wire):
    """The request has two mistakes: no key, and a value together with ignore_value. The first one is reported."""
    with refused(KEY_NOT_PROVIDED):
        wire.put(b"", b"v", ignore_value=True)


def test_value_is_refused_before_the_lease(wire, prefix):
    """The request gives both a value and a lease that it also asks to ignore. The value is reported."""
    with refused(VALUE_PROVIDED):
        wire.put(prefix, b"v", lease=5, ignore_value=True, ignore_lease=True)


def test_unknown_lease_is_refused_before_the_missing_key(wire, prefix):
    """The lease does not exist, and neither does the key that ignore_value needs. The lease is reported."""
    with refused(LEASE_NOT_FOUND):
        wire.put(prefix, lease=987654321, ignore_value=True)


def test_put_without_lease_detaches(wire, prefix, lease):
    attached = lease()
    wire.put(prefix, b"v", lease=attached)

    wire.put(prefix, b"w")
    assert wire.get(prefix).lease == 0
    assert list(wire.time_to_live(attached, keys=True).keys) == []

    wire.revoke(attached)
    assert wire.get(prefix).value == b"w"


def test_put_with_another_lease_moves_the_key(wire, prefix, lease):
    first = lease()
    second = lease()
    wire.put(prefix, b"v", lease=first)

    wire.put(prefix, b"w", lease=second)
    assert list(wire.time_to_live(first, keys=True).keys) == []
    assert list(wire.time_to_live(second, keys=True).keys) == [prefix]
