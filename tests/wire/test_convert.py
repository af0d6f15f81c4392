"""Conversion of operations and results to and from protobuf, with and without a namespace.

A namespace is a prefix that the client adds to the keys of requests and removes from those of responses.
"""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coord import ops
from coord._core.keys import EVERYTHING, prefix_end
from coord._core.model import Alarm, DeleteResult, KeyValue, PutResult, RangeResult, TxnResult
from coord._wire import convert, mvcc_pb2, rpc_pb2
from coord.errors import RequestError
from coord.ops import Attribute, Compare, Get, Order, Relation, Target, Txn

HEADER = rpc_pb2.ResponseHeader(cluster_id=2**64 - 1, member_id=2, revision=3, raft_term=4)


def test_read_with_all_fields() -> None:
    """The numbers all differ, so that a mix-up of two fields shows."""
    sent = convert.request(
        Get(
            b"a",
            b"b",
            limit=1,
            revision=2,
            order=Order.DESCEND,
            target=Target.VALUE,
            serializable=True,
            keys_only=True,
            count_only=True,
            min_mod_revision=3,
            max_mod_revision=4,
            min_create_revision=5,
            max_create_revision=6,
        ),
        namespace=b"n/",
    )

    assert sent == rpc_pb2.RangeRequest(
        key=b"n/a",
        range_end=b"n/b",
        limit=1,
        revision=2,
        sort_order=rpc_pb2.RangeRequest.DESCEND,
        sort_target=rpc_pb2.RangeRequest.VALUE,
        serializable=True,
        keys_only=True,
        count_only=True,
        min_mod_revision=3,
        max_mod_revision=4,
        min_create_revision=5,
        max_create_revision=6,
    )


def test_enums_have_the_numbers_of_the_protobuf_enums() -> None:
    assert {o.name: o.value for o in Order} == dict(rpc_pb2.RangeRequest.SortOrder.items())
    assert {t.name: t.value for t in Target} == dict(rpc_pb2.RangeRequest.SortTarget.items())
    assert {a.name: a.value for a in Attribute} == dict(rpc_pb2.Compare.CompareTarget.items())
    assert {r.name: r.value for r in Relation} == dict(rpc_pb2.Compare.CompareResult.items())


def test_put_and_delete() -> None:
    put = ops.Put(b"a", b"v", lease=5, previous=True, ignore_value=True, ignore_lease=True)
    assert convert.request(put, namespace=b"n/") == rpc_pb2.PutRequest(
        key=b"n/a", value=b"v", lease=5, prev_kv=True, ignore_value=True, ignore_lease=True
    )

    # A range without an upper bound must stop at the end of the namespace. "n0" is the first key after all of "n/".
    delete = ops.Delete(b"a", range_end=EVERYTHING, previous=True)
    assert convert.request(delete, namespace=b"n/") == rpc_pb2.DeleteRangeRequest(
        key=b"n/a", range_end=b"n0", prev_kv=True
    )


@pytest.mark.parametrize(
    ("attribute", "field"),
    [
        (Attribute.VERSION, "version"),
        (Attribute.CREATE, "create_revision"),
        (Attribute.MOD, "mod_revision"),
        (Attribute.LEASE, "lease"),
        (Attribute.VALUE, "value"),
    ],
)
def test_condition_sets_the_operand_of_its_attribute(attribute: Attribute, field: str) -> None:
    """In protobuf, each attribute of a key is compared with a field of its own, of which exactly one must be set."""
    for operand in (b"x", b"") if attribute is Attribute.VALUE else (7, 0):
        condition = Compare(b"a", attribute, Relation.LESS, operand=operand, range_end=b"b")
        [sent] = convert.request(Txn((condition,)), namespace=b"n/").compare
        # The operand must be set explicitly even if it is 0.
        assert sent.WhichOneof("target_union") == field
        assert getattr(sent, field) == operand
        assert sent.key == b"n/a"
        assert sent.range_end == b"n/b"
        assert sent.result == rpc_pb2.Compare.LESS
        assert sent.target == attribute.value


def test_empty_previous_value_is_returned() -> None:
    """A `prev_kv` that is present but has only default values must not be mistaken for a missing one."""
    response = rpc_pb2.PutResponse(prev_kv=mvcc_pb2.KeyValue())
    assert convert.put_result(response).previous == KeyValue(b"")


def test_results_of_a_transaction_are_in_order() -> None:
    response = rpc_pb2.TxnResponse(
        header=HEADER,
        succeeded=True,
        responses=[
            rpc_pb2.ResponseOp(response_put=rpc_pb2.PutResponse()),
            rpc_pb2.ResponseOp(response_txn=rpc_pb2.TxnResponse(succeeded=False)),
            rpc_pb2.ResponseOp(response_range=rpc_pb2.RangeResponse(count=1)),
            rpc_pb2.ResponseOp(response_delete_range=rpc_pb2.DeleteRangeResponse(deleted=1)),
        ],
    )

    found = convert.txn_result(response)
    assert [type(result) for result in found.results] == [PutResult, TxnResult, RangeResult, DeleteResult]

    # A result of none of the four kinds is an error.
    with pytest.raises(RequestError):
        convert.txn_result(rpc_pb2.TxnResponse(responses=[rpc_pb2.ResponseOp()]))


def test_keys_of_a_lease_outside_of_the_namespace_are_left_out() -> None:
    response = rpc_pb2.LeaseTimeToLiveResponse(ID=1, TTL=2, grantedTTL=3, keys=[b"n/a", b"other", b"n/"])
    assert convert.lease_info(response, namespace=b"n/").keys == (b"a", b"")
    assert convert.lease_info(response).keys == (b"n/a", b"other", b"n/")

    # The server reports a lease that does not exist with a TTL of -1.
    assert not convert.lease_info(rpc_pb2.LeaseTimeToLiveResponse(ID=1, TTL=-1)).exists


def test_unknown_kinds_of_alarms() -> None:
    """An alarm type that this version does not know is reported by its number, instead of failing the call."""
    response = rpc_pb2.AlarmResponse()
    response.alarms.add(memberID=5, alarm=rpc_pb2.NOSPACE)
    response.MergeFromString(bytes([0x12, 4, 0x08, 6, 0x10, 99]))  # member 6 has an alarm of type 99
    assert convert.alarms(response) == (Alarm(5, "NOSPACE"), Alarm(6, "99"))


KEYS = st.binary(min_size=0, max_size=3)


def covers(message: rpc_pb2.RangeRequest, key: bytes) -> bool:
    """Whether etcd would return this key."""
    if not message.range_end:
        return key == message.key
    return key >= message.key and (message.range_end == EVERYTHING or key < message.range_end)


@given(namespace=KEYS, key=KEYS.filter(bool), end=KEYS, probe=st.binary(max_size=5))
def test_ranges_stay_in_their_namespace(namespace: bytes, key: bytes, end: bytes, probe: bytes) -> None:
    """The same range is requested with and without a namespace, and `probe` is any key.

    With the namespace, the request must cover exactly the same keys under that prefix, and no key outside it.
    """
    inside = convert.request(Get(key, end), namespace)
    outside = convert.request(Get(key, end))
    assert covers(inside, namespace + probe) == covers(outside, probe)
    if not probe.startswith(namespace):
        assert not covers(inside, probe)


def test_namespace_that_ends_in_0xff() -> None:
    """A range without an upper bound ends where the namespace does, even if its last byte cannot be incremented."""
    for namespace, key in itertools.product((b"\xff", b"\xff\xff", b"a\xff"), (b"k", b"\xff")):
        sent = convert.request(ops.get(key, from_key=True), namespace)
        assert sent.range_end == prefix_end(namespace)
