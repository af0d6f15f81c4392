"""The transaction builder."""

import pytest

from coord import ops
from coord._core.txn_builder import TxnBuilder
from coord.errors import UsageError
from coord.ops import Txn, exists, value


def test_calls_are_combined_in_one_transaction() -> None:
    """`when` adds conditions, and `otherwise` the operations for when they fail. All other calls add those for when
    they hold.
    """
    built = (
        TxnBuilder()
        .when(exists("a"))
        .when(value("b") == "x", value("c") != "y")
        .put("k", "v", lease=5, previous=True)
        .get("g/", prefix=True, limit=3)
        .delete("d", range_end="e", previous=True)
        .then(ops.put("l"))
        .otherwise(ops.get("k"), Txn())
    )
    assert built.op == Txn(
        compares=(exists("a"), value("b") == "x", value("c") != "y"),
        then=(
            ops.put("k", "v", lease=5, previous=True),
            ops.get("g/", prefix=True, limit=3),
            ops.delete("d", range_end="e", previous=True),
            ops.put("l"),
        ),
        otherwise=(ops.get("k"), Txn()),
    )
    assert repr(built) == "<TxnBuilder when=3 then=4 otherwise=2>"


def test_later_calls_do_not_change_a_built_transaction() -> None:
    builder = TxnBuilder().put("a")
    first = builder.op
    builder.put("b")
    assert first == Txn(then=(ops.put("a"),))


@pytest.mark.parametrize("wrong", [True, None, "k", exists])
def test_when_accepts_only_conditions(wrong: object) -> None:
    """The last case is the function `exists` itself, which the caller has forgotten to call."""
    with pytest.raises(UsageError):
        TxnBuilder().when(wrong)


@pytest.mark.parametrize("wrong", [None, "k", exists("a"), TxnBuilder()])
def test_then_and_otherwise_accept_only_operations(wrong: object) -> None:
    """A condition is not an operation, and neither is a builder, in contrast to its `op`."""
    for add in (TxnBuilder().then, TxnBuilder().otherwise):
        with pytest.raises(UsageError):
            add(wrong)
