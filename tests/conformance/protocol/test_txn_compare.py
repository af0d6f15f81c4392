"""Compares: every target and operator, missing keys, ranges, malformed messages.

`wire` sends raw gRPC requests, without coord's client, to a shared server. `prefix` is a key that no other test uses,
and no key begins with it yet.

`holds` sends the comparisons as a transaction, and returns whether it succeeded. A comparison's target is the field of
the key that it tests, and its result is the operator. `stored` is the record of a key with a lease, version 3 and the
value "m". `several` is a prefix with the keys a, b and c, which have the versions 1, 2, 1 and the values v, w, v.
"""

import pytest

from coord._wire import rpc_pb2
from tests.conformance.wire import compare, end_of

TARGETS = ["version", "create_revision", "mod_revision", "lease", "value"]


@pytest.fixture
def stored(wire, prefix, lease):
    """A key whose four numeric fields all differ, and its record."""
    attached = lease()
    wire.put(prefix)
    wire.put(prefix)
    wire.put(prefix, b"m", lease=attached)
    return wire.get(prefix)


def holds(wire, *compares):
    """Return whether all the comparisons hold."""
    return wire.txn(compare=compares).succeeded


def operands(kv, target):
    """An operand below, equal to and above the stored one."""
    stored = getattr(kv, target)
    return (b"l", b"m", b"n") if target == "value" else (stored - 1, stored, stored + 1)


@pytest.mark.parametrize("target", TARGETS)
@pytest.mark.parametrize(
    ("operator", "below", "same", "above"),
    [
        ("=", False, True, False),
        ("!=", True, False, True),
        (">", True, False, False),
        ("<", False, False, True),
    ],
)
def test_operator_has_the_stored_side_on_its_left(wire, stored, target, operator, below, same, above):
    """Each row says whether `stored <operator> operand` holds for an operand below, equal to and above the
    stored one.
    """
    lower, equal, higher = operands(stored, target)
    found = tuple(holds(wire, compare(stored.key, target, operator, operand)) for operand in (lower, equal, higher))
    assert found == (below, same, above)


@pytest.mark.parametrize("target", ["version", "create_revision", "mod_revision", "lease"])
def test_numbers_of_a_missing_key_are_zero(wire, prefix, target):
    assert holds(wire, compare(prefix, target, "=", 0))
    assert holds(wire, compare(prefix, target, "<", 1))
    assert holds(wire, compare(prefix, target, ">", -1))
    assert not holds(wire, compare(prefix, target, "!=", 0))


@pytest.mark.parametrize("operator", ["=", "!=", ">", "<"])
@pytest.mark.parametrize("operand", [b"", b"x"], ids=["empty", "x"])
def test_value_of_a_missing_key_fails_every_compare(wire, prefix, operator, operand):
    assert not holds(wire, compare(prefix, "value", operator, operand))


@pytest.mark.parametrize(("smaller", "larger"), [(b"a", b"aa"), (b"Z", b"a"), (b"\x7f", b"\x80")])
def test_values_compare_as_unsigned_bytes(wire, prefix, smaller, larger):
    wire.put(prefix, larger)
    assert holds(wire, compare(prefix, "value", ">", smaller))


def test_unknown_target_is_true(wire, stored):
    """There is no target 9. etcd treats the two sides as equal, so EQUAL holds whatever the operand is."""
    odd = rpc_pb2.Compare(key=stored.key, target=9, result="EQUAL", version=-5)
    assert holds(wire, odd)


def test_unknown_result_is_true(wire, stored):
    """There is no operator 9. etcd lets such a comparison hold whatever the operand is."""
    odd = rpc_pb2.Compare(key=stored.key, target="VERSION", result=9, version=-5)
    assert holds(wire, odd)


def test_operand_of_another_target_counts_as_zero(wire, stored):
    """The operand is set for mod_revision, so the version 3 is compared with 0 and not with 2**60."""
    odd = rpc_pb2.Compare(key=stored.key, target="VERSION", result="GREATER", mod_revision=2**60)
    assert holds(wire, odd)


def test_missing_operand_counts_as_zero(wire, prefix):
    """The key does not exist, so its version is 0."""
    assert holds(wire, rpc_pb2.Compare(key=prefix, target="VERSION", result="EQUAL"))


def test_missing_operand_of_a_value_counts_as_empty(wire, prefix):
    wire.put(prefix, b"")
    assert holds(wire, rpc_pb2.Compare(key=prefix, target="VALUE", result="EQUAL"))


@pytest.fixture
def several(wire, prefix):
    """Keys a, b, c with versions 1, 2, 1 and values v, w, v."""
    for name, value in ((b"a", b"v"), (b"b", b""), (b"b", b"w"), (b"c", b"v")):
        wire.put(prefix + name, value)
    return prefix


def test_range_compare_fails_if_one_key_does_not(wire, several):
    """A comparison over a range must hold for every key, and b has version 2."""
    assert not holds(wire, compare(several, "version", "=", 1, end=end_of(several)))


def test_range_compare_leaves_out_its_end(wire, several):
    """The range ends at b, whose version 2 would fail the comparison."""
    assert holds(wire, compare(several + b"a", "version", "=", 1, end=several + b"b"))


def test_range_compare_of_values(wire, several):
    assert not holds(wire, compare(several, "value", "=", b"v", end=end_of(several)))
    assert holds(wire, compare(several, "value", ">", b"u", end=end_of(several)))


@pytest.mark.parametrize("target", ["version", "create_revision", "mod_revision", "lease"])
def test_range_compare_over_nothing_sees_zero(wire, prefix, target):
    assert holds(wire, compare(prefix, target, "=", 0, end=end_of(prefix)))
    assert not holds(wire, compare(prefix, target, ">", 0, end=end_of(prefix)))


def test_range_compare_of_values_over_nothing_is_false(wire, prefix):
    assert not holds(wire, compare(prefix, "value", "!=", b"x", end=end_of(prefix)))


def test_range_compare_over_a_reversed_range_sees_zero(wire, several):
    """The range from c to a is empty, so it is compared like a missing key, although both keys exist."""
    assert holds(wire, compare(several + b"c", "version", "=", 0, end=several + b"a"))
