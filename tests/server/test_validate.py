"""Checks of requests: errors and their order."""

from __future__ import annotations

import random

import pytest

from coord._wire import rpc_pb2 as pb
from coord._wire.statuses import (
    DUPLICATE_KEY,
    INVALID_SORT_OPTION,
    KEY_NOT_FOUND,
    KEY_NOT_PROVIDED,
    LEASE_PROVIDED,
    TOO_MANY_OPS,
    VALUE_PROVIDED,
)
from coord.server.machine import txn as validate
from coord.server.member import commands
from tests.server.machine import exists, op_delete, op_put, op_range, op_txn, refusal


def txn(success=(), failure=(), compare=()) -> pb.TxnRequest:
    return pb.TxnRequest(compare=compare, success=success, failure=failure)


def check(request: pb.TxnRequest, max_ops: int = 128) -> None:
    validate.check_txn(request, max_ops)


def test_a_range_needs_a_key_even_with_an_end():
    with refusal(KEY_NOT_PROVIDED):
        validate.check_range(pb.RangeRequest(range_end=b"\0", sort_target=99))  # type: ignore[arg-type]  # wire ints


@pytest.mark.parametrize("field", ["sort_order", "sort_target"])
def test_unknown_sort_numbers_are_refused(field):
    with refusal(INVALID_SORT_OPTION):
        validate.check_range(pb.RangeRequest(key=b"k", **{field: 5}))  # type: ignore[arg-type]  # the wire has ints


def test_a_reversed_range_is_valid():
    validate.check_range(pb.RangeRequest(key=b"k", range_end=b"a", limit=-1, revision=-1))


@pytest.mark.parametrize(
    ("request_", "status"),
    [
        (pb.PutRequest(value=b"v", ignore_value=True), KEY_NOT_PROVIDED),
        (pb.PutRequest(key=b"k", value=b"v", lease=1, ignore_value=True, ignore_lease=True), VALUE_PROVIDED),
        (pb.PutRequest(key=b"k", lease=1, ignore_lease=True), LEASE_PROVIDED),
    ],
)
def test_puts_are_checked_in_order(request_, status):
    with refusal(status):
        validate.check_put(request_)


def test_a_delete_needs_a_key():
    with refusal(KEY_NOT_PROVIDED):
        validate.check_delete(pb.DeleteRangeRequest(range_end=b"\0"))


def test_an_empty_transaction_is_valid():
    check(txn())


def test_an_empty_operation_is_a_key_not_found():
    with refusal(KEY_NOT_FOUND):
        check(txn([pb.RequestOp()]))


def test_the_longest_list_determines_the_number_of_operations():
    check(txn([op_range(b"k")] * 4, [op_range(b"k")] * 4, [exists(b"k")] * 4), max_ops=4)
    for lists in (([op_range(b"k")] * 5,), ((), [op_range(b"k")] * 5), ((), (), [exists(b"k")] * 5)):
        with refusal(TOO_MANY_OPS):
            check(txn(*lists), max_ops=4)


def test_nested_transactions_share_the_limit():
    outer = [op_put(b"%d" % number) for number in range(99)]
    check(txn([*outer, op_txn([op_range(b"k")] * 28)]))
    with refusal(TOO_MANY_OPS):
        check(txn([*outer, op_txn([op_range(b"k")] * 29)]))


def test_sizes_are_checked_before_keys_and_comparisons_before_operations():
    with refusal(TOO_MANY_OPS):
        check(txn([op_put(b"")] * 5), max_ops=4)
    with refusal(KEY_NOT_PROVIDED):
        check(txn([pb.RequestOp()], compare=[pb.Compare()]))
    with refusal(KEY_NOT_FOUND):
        check(txn([pb.RequestOp()], [op_put(b"")]))


def test_operations_are_checked_before_duplicates():
    with refusal(KEY_NOT_PROVIDED):
        check(txn([op_put(b"k"), op_put(b"k")], [op_put(b"")]))


DUPLICATES = {
    "put twice": [op_put(b"k"), op_put(b"k")],
    "put then delete": [op_put(b"k"), op_delete(b"k")],
    "delete then put": [op_delete(b"k"), op_put(b"k")],
    "put in a deleted range": [op_put(b"k"), op_delete(b"a", b"z")],
    "nested put and outer put": [op_txn([op_put(b"k")]), op_put(b"k")],
    "outer put and nested put": [op_put(b"k"), op_txn([], [op_put(b"k")])],
    "nested put and outer delete": [op_txn([op_put(b"k")]), op_delete(b"a", b"z")],
    "puts of two nested": [op_txn([op_put(b"k")]), op_txn([op_put(b"k")])],
    "puts of two nested, else": [op_txn([op_put(b"k")]), op_txn([], [op_put(b"k")])],
    "nested delete, then nested put": [op_txn([op_delete(b"k")]), op_txn([op_put(b"k")])],
    "nested delete, then outer put": [op_put(b"k"), op_txn([], [op_delete(b"a", b"l")])],
    "two levels down": [op_txn([op_txn([op_put(b"k")])]), op_put(b"k")],
    "inside of a nested one": [op_txn([op_put(b"k"), op_put(b"k")])],
}
ACCEPTED = {
    "delete twice": [op_delete(b"k"), op_delete(b"a", b"z")],
    "put beside a range": [op_put(b"k"), op_delete(b"a", b"k"), op_delete(b"l", b"z")],
    "then and else of one nested": [op_txn([op_put(b"k")], [op_put(b"k")])],
    "nested put, then nested delete": [op_txn([op_put(b"k")]), op_txn([op_delete(b"k")])],
    "an open end is not seen": [op_put(b"zz"), op_delete(b"k", b"\0")],
    "an empty range deletes nothing": [op_put(b"k"), op_delete(b"z", b"a")],
    "reads": [op_put(b"k"), op_range(b"k")],
}


@pytest.mark.parametrize("case", DUPLICATES)
def test_a_key_written_twice_is_refused(case):
    for request in (txn(DUPLICATES[case]), txn([], DUPLICATES[case])):
        with refusal(DUPLICATE_KEY):
            check(request)


@pytest.mark.parametrize("case", ACCEPTED)
def test_writes_that_do_not_overlap_are_accepted(case):
    check(txn(ACCEPTED[case]))


def test_branches_are_independent():
    check(txn([op_put(b"k")], [op_put(b"k"), op_delete(b"a", b"b")]))


@pytest.mark.parametrize("seed", range(5))
def test_merged_intervals_contain_the_same_keys(seed):
    rng = random.Random(seed)
    intervals = validate._Intervals()
    parts = []
    for _ in range(60):
        start, end = (bytes([rng.randint(97, 122), rng.randint(97, 122)]) for _ in range(2))
        parts.append((start, end))
        intervals.add(start, end)
        for _ in range(20):
            key = bytes([rng.randint(96, 123), rng.randint(96, 123)])
            assert (key in intervals) == any(low <= key < high for low, high in parts)


def test_the_larger_branch_determines_the_cost():
    request = txn(
        [op_put(b"kk", b"v" * 10), op_txn([op_put(b"a", b"b")], [op_range(b"k")])], [op_put(b"k", b"v" * 500)]
    )
    assert validate.put_cost(pb.PutRequest(key=b"kk", value=b"v" * 10)) == 268
    assert validate.txn_cost(request) == max(268 + 258, 256 + 501)
    assert validate.txn_cost(txn([op_delete(b"a", b"z"), op_range(b"a")])) == 0


def test_read_only_transactions():
    assert validate.is_readonly(txn())
    assert validate.is_readonly(txn([op_range(b"k")], [op_range(b"k")]))
    assert not validate.is_readonly(txn([op_range(b"k")], [op_put(b"k")]))
    assert not validate.is_readonly(txn([op_delete(b"k")]))
    assert not validate.is_readonly(txn([op_txn([op_range(b"k")])]))
    assert validate.is_serializable(txn())
    assert validate.is_serializable(txn([op_range(b"k", serializable=True)]))
    assert not validate.is_serializable(txn([op_range(b"k", serializable=True)], [op_range(b"k")]))


def test_the_deepest_transaction_can_be_read_from_the_log() -> None:
    """Without the limit, an entry could be written that could not be read, so that the server did not start again."""
    request = txn([op_txn([op_put(b"k")])])
    for _ in range(validate.MAX_TXN_DEPTH - 2):
        request = txn([pb.RequestOp(request_txn=request)])
    check(request)
    assert commands.decode(commands.encode(1, 1, {"txn": request})).txn == request
    with refusal(TOO_MANY_OPS):
        check(txn([pb.RequestOp(request_txn=request)]))
