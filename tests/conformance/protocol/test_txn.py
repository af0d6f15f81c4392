"""Txn: branches, order of effects, revisions in headers, what a rejected transaction leaves behind.

`wire` sends raw gRPC requests, without coord's client, to a shared server. `compacting` is a connection to a shared
server that tests may compact. `prefix` is a key that no other test uses, and no key begins with it yet.
`refused(ERROR)` asserts that its block fails with exactly that gRPC code and message.

`op_txn` builds a nested transaction, and `response_of` unwraps the response to one operation.
"""

import pytest

from tests.conformance.errors import COMPACTED, FUTURE, KEY_NOT_FOUND, LEASE_NOT_FOUND
from tests.conformance.wire import (
    compare,
    end_of,
    keys,
    op_delete,
    op_put,
    op_range,
    op_txn,
    pairs,
    refused,
    response_of,
)

UNKNOWN_LEASE = 987654321


def missing(key):
    """Return a comparison that holds if the key does not exist."""
    return compare(key, "version", "=", 0)


def never(key):
    """Return a comparison that never holds."""
    return compare(key, "version", "<", 0)


def test_empty_txn_succeeds_without_a_change(wire):
    before = wire.revision()
    response = wire.txn()
    assert response.succeeded is True
    assert list(response.responses) == []
    assert response.header.revision == before
    assert wire.revision() == before


def test_false_compare_takes_the_failure_branch(wire, prefix):
    response = wire.txn(compare=[never(prefix)], success=[op_put(prefix, b"yes")], failure=[op_put(prefix, b"no")])
    assert not response.succeeded
    assert wire.get(prefix).value == b"no"


def test_all_compares_must_hold(wire, prefix):
    assert not wire.txn(compare=[missing(prefix), never(prefix)]).succeeded
    assert not wire.txn(compare=[never(prefix), missing(prefix)]).succeeded
    assert wire.txn(compare=[missing(prefix), missing(prefix)]).succeeded


def test_one_response_for_each_op_in_order(wire, prefix):
    ops = [op_put(prefix + b"a"), op_range(prefix + b"a"), op_delete(prefix + b"b"), op_txn()]
    kinds = [op.WhichOneof("response") for op in wire.txn(success=ops).responses]
    assert kinds == ["response_put", "response_range", "response_delete_range", "response_txn"]


def test_all_changes_share_one_revision(wire, prefix):
    before = wire.revision()
    wire.txn(success=[op_put(prefix + name) for name in (b"a", b"b", b"c")])
    assert [kv.mod_revision for kv in wire.range(prefix, end_of(prefix)).kvs] == [before + 1] * 3
    assert wire.revision() == before + 1


def test_reads_see_earlier_writes_of_the_txn(wire, prefix):
    response = wire.txn(success=[op_put(prefix, b"new"), op_range(prefix)])
    _, read = response.responses
    assert pairs(response_of(read).kvs) == [(prefix, b"new")]


def test_read_of_an_older_revision_in_the_txn(wire, prefix):
    revision = wire.put(prefix, b"old").header.revision
    response = wire.txn(success=[op_put(prefix, b"new"), op_range(prefix, revision=revision)])
    _, read = response.responses
    assert pairs(response_of(read).kvs) == [(prefix, b"old")]


def test_range_options_work_in_a_txn(wire, prefix):
    for name in (b"a", b"b", b"c"):
        wire.put(prefix + name, b"v")

    read = op_range(prefix, end_of(prefix), limit=2, sort_order="DESCEND", keys_only=True)
    response = wire.txn(success=[read])
    found = response_of(response.responses[0])

    assert pairs(found.kvs) == [(prefix + b"c", b""), (prefix + b"b", b"")]
    assert found.more is True
    assert found.count == 3


def test_previous_values_in_a_txn(wire, prefix):
    wire.put(prefix, b"1")
    response = wire.txn(success=[op_put(prefix, b"2", prev_kv=True)])
    assert response_of(response.responses[0]).prev_kv.value == b"1"
    response = wire.txn(success=[op_delete(prefix, prev_kv=True)])
    assert pairs(response_of(response.responses[0]).prev_kvs) == [(prefix, b"2")]


def test_read_only_txn_does_not_raise_the_revision(wire, prefix):
    revision = wire.put(prefix).header.revision
    assert wire.txn(success=[op_range(prefix)]).header.revision == revision
    assert wire.revision() == revision


def test_txn_that_deletes_nothing_does_not_raise_the_revision(wire, prefix):
    before = wire.revision()
    assert wire.txn(success=[op_delete(prefix)]).header.revision == before


def test_top_header_has_the_new_revision_and_the_ids(wire, prefix):
    before = wire.put(prefix).header
    header = wire.txn(success=[op_put(prefix)]).header
    assert header.revision == before.revision + 1
    assert header.cluster_id == before.cluster_id
    assert header.member_id == before.member_id
    assert header.raft_term == before.raft_term


@pytest.mark.parametrize("kind", ["put", "range", "delete"])
def test_headers_of_ops_have_only_the_revision(wire, prefix, kind):
    op = {"put": op_put(prefix), "range": op_range(prefix), "delete": op_delete(prefix)}[kind]
    wire.put(prefix)

    response = wire.txn(success=[op])
    header = response_of(response.responses[0]).header

    assert header.revision == response.header.revision
    assert header.cluster_id == 0
    assert header.member_id == 0
    assert header.raft_term == 0


def test_header_of_a_nested_txn_is_present_and_empty(wire, prefix):
    """As in etcd, the nested transaction's own header is empty, while the put inside it has the revision."""
    response = wire.txn(success=[op_txn(success=[op_put(prefix)])])
    nested = response_of(response.responses[0])
    assert nested.HasField("header")
    assert nested.header.ByteSize() == 0
    assert response_of(nested.responses[0]).header.revision == response.header.revision


def test_delete_of_nothing_shows_the_old_revision_before_a_put_and_the_new_one_after(wire, prefix):
    """Each operation reports the revision at its point in the transaction, and only the put raises it."""
    before = wire.revision()
    ops = [op_delete(prefix + b"x"), op_put(prefix + b"a"), op_delete(prefix + b"y")]
    shown = [response_of(op).header.revision for op in wire.txn(success=ops).responses]
    assert shown == [before, before + 1, before + 1]


def test_nested_txn_takes_its_own_branch(wire, prefix):
    """The outer comparison holds and the inner one fails, so only the inner failure branch writes, which puts b."""
    wire.put(prefix + b"there")

    inner = op_txn(
        compare=[missing(prefix + b"there")], success=[op_put(prefix + b"a")], failure=[op_put(prefix + b"b")]
    )
    response = wire.txn(compare=[missing(prefix)], success=[inner])

    nested = response_of(response.responses[0])
    assert response.succeeded is True
    assert nested.succeeded is False
    assert keys(wire.range(prefix, end_of(prefix)).kvs) == [prefix + b"b", prefix + b"there"]


def test_deeply_nested_txn(wire, prefix):
    op = op_put(prefix, b"deep")
    for _ in range(20):
        op = op_txn(success=[op])
    wire.txn(success=[op])
    assert wire.get(prefix).value == b"deep"


def test_nested_compare_does_not_see_effects_of_the_outer_txn(wire, prefix):
    """All comparisons are evaluated before any operation runs, so the key that the outer put creates is
    still missing.
    """
    inner = op_txn(compare=[missing(prefix)], success=[op_put(prefix + b"unseen")], failure=[op_put(prefix + b"seen")])
    response = wire.txn(success=[op_put(prefix, b"v"), inner])
    _, nested = response.responses
    assert response_of(nested).succeeded
    assert wire.range(prefix + b"unseen").count == 1


@pytest.mark.parametrize("option", ["ignore_value", "ignore_lease"])
def test_ignoring_does_not_see_a_key_made_by_the_txn(wire, prefix, option):
    """A nested put asks to keep the value or lease of a key that does not exist. That refuses the whole transaction,
    including the valid put before it.
    """
    before = wire.revision()
    inner = op_txn(success=[op_put(prefix, **{option: True})])

    with refused(KEY_NOT_FOUND):
        # the first put uses a different key: duplicate puts are rejected for another reason
        wire.txn(success=[op_put(prefix + b"other"), inner])

    assert wire.revision() == before
    assert wire.range(prefix, end_of(prefix)).count == 0


def test_unknown_lease_undoes_the_whole_txn(wire, prefix):
    before = wire.revision()
    with refused(LEASE_NOT_FOUND):
        wire.txn(success=[op_put(prefix + b"a"), op_put(prefix + b"b", lease=UNKNOWN_LEASE)])
    assert wire.revision() == before
    assert wire.range(prefix, end_of(prefix)).count == 0


def test_revision_of_the_txn_itself_is_still_the_future(wire, prefix):
    """The read asks for the revision that the put in the same transaction is about to create."""
    with refused(FUTURE):
        wire.txn(success=[op_put(prefix), op_range(prefix, revision=wire.revision() + 1)])


def test_compacted_read_undoes_the_whole_txn(compacting, prefix):
    old = compacting.put(prefix, b"1").header.revision
    compacting.compact(compacting.put(prefix, b"2").header.revision)
    with refused(COMPACTED):
        compacting.txn(success=[op_put(prefix + b"new"), op_range(prefix, revision=old)])
    assert compacting.range(prefix + b"new").count == 0


@pytest.mark.parametrize("writing", [False, True], ids=["read only", "writing"])
def test_negative_revision_in_a_txn_is_compacted_after_a_compaction(compacting, prefix, writing):
    """A plain read takes revision -1 to mean the current one. Inside a transaction, etcd compares it with the compacted
    revision and refuses it.
    """
    compacting.compact(compacting.put(prefix, b"v").header.revision)
    assert compacting.get(prefix, revision=-1).value == b"v"
    ops = [op_range(prefix, revision=-1)] + ([op_put(prefix + b"new")] if writing else [])
    with refused(COMPACTED):
        compacting.txn(success=ops)


@pytest.mark.parametrize(
    "untaken",
    [
        lambda prefix: op_put(prefix, lease=UNKNOWN_LEASE),
        lambda prefix: op_put(prefix, ignore_value=True),
        lambda prefix: op_range(prefix, revision=2**60),
    ],
    ids=["unknown lease", "ignore_value of nothing", "future revision"],
)
def test_branch_not_taken_is_not_checked_against_the_store(wire, prefix, untaken):
    """Each of these operations would be refused if it ran. It is in the failure branch, and the comparison holds."""
    response = wire.txn(compare=[missing(prefix)], success=[op_put(prefix + b"a")], failure=[untaken(prefix)])
    assert response.succeeded


def test_nested_refusal_undoes_the_outer_txn(wire, prefix):
    before = wire.revision()
    with refused(LEASE_NOT_FOUND):
        wire.txn(success=[op_put(prefix + b"a"), op_txn(success=[op_put(prefix + b"b", lease=UNKNOWN_LEASE)])])
    assert wire.revision() == before


def test_two_deletes_may_overlap(wire, prefix):
    """Unlike a put and a delete, two deletes may cover the same key. The second finds it already gone."""
    wire.put(prefix + b"a")
    wire.put(prefix + b"b")
    response = wire.txn(success=[op_delete(prefix, end_of(prefix)), op_delete(prefix + b"a")])
    assert [response_of(op).deleted for op in response.responses] == [2, 0]
