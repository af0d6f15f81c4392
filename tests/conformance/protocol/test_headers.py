"""The response header, and how a restart affects it.

`wire` sends raw gRPC requests, without coord's client, to a shared server. `fresh(*flags)` starts an empty server for
one test and returns such a connection to it. `prefix` is a key that no other test uses, and no key begins with it yet.
"""

import pytest

from coord._wire import methods, rpc_pb2

UNARY = {
    "range": (methods.KV_RANGE, rpc_pb2.RangeRequest(key=b"k")),
    "put": (methods.KV_PUT, rpc_pb2.PutRequest(key=b"header test")),
    "delete": (methods.KV_DELETE_RANGE, rpc_pb2.DeleteRangeRequest(key=b"header test")),
    "txn": (methods.KV_TXN, rpc_pb2.TxnRequest()),
    "lease grant": (methods.LEASE_GRANT, rpc_pb2.LeaseGrantRequest(TTL=600)),
    "time to live": (methods.LEASE_TIME_TO_LIVE, rpc_pb2.LeaseTimeToLiveRequest(ID=1)),
    "leases": (methods.LEASE_LEASES, rpc_pb2.LeaseLeasesRequest()),
    "status": (methods.STATUS, rpc_pb2.StatusRequest()),
}


@pytest.mark.parametrize("call", UNARY)
def test_header_is_complete(wire, call):
    """Every kind of response carries the same IDs and term as Status, and a revision from the time of the call."""
    before = wire.revision()
    header = wire.call(*UNARY[call]).header
    status = wire.status()

    assert header.cluster_id == status.header.cluster_id
    assert header.member_id == status.header.member_id
    assert header.cluster_id != header.member_id != 0
    assert header.raft_term == status.raftTerm
    assert before <= header.revision <= wire.revision()


def test_header_of_the_member_list_has_no_revision(wire, prefix):
    wire.put(prefix)
    header = wire.call(methods.MEMBER_LIST, rpc_pb2.MemberListRequest()).header
    expected = wire.status().header

    assert header.cluster_id == expected.cluster_id
    assert header.member_id == expected.member_id
    assert header.raft_term == expected.raft_term
    assert header.revision == 0


def test_term_of_a_new_server_is_two(fresh):
    """etcd bootstraps a cluster in term 1, and its first election raises the term."""
    assert fresh().put(b"k").header.raft_term == 2


def test_restart_raises_the_term_and_keeps_the_rest(fresh):
    wire = fresh()
    before = wire.put(b"k", b"v").header

    wire.server.restart()
    response = wire.range(b"k")
    after = response.header

    assert after.cluster_id == before.cluster_id
    assert after.member_id == before.member_id
    assert after.revision == before.revision
    assert after.raft_term > before.raft_term
    assert response.kvs[0].value == b"v"


def test_acknowledged_writes_survive_a_kill(fresh):
    """The numbers 0 to 99 are written to the keys k0 to k9 in turn, so key kN ends with 90 + N. After k3 is deleted and
    the server is killed, the values, the lease's keys and the history must all be back.
    """
    wire = fresh()
    lease = wire.grant(ttl=600).ID
    written = [wire.put(b"k%d" % (number % 10), b"%d" % number, lease=lease).header.revision for number in range(100)]
    wire.delete(b"k3")

    wire.server.kill()
    wire.server.start()

    assert wire.revision() == written[-1] + 1
    found = {kv.key: kv.value for kv in wire.range(b"\0", b"\0").kvs}
    assert found == {b"k%d" % number: b"%d" % (90 + number) for number in range(10) if number != 3}
    assert len(wire.time_to_live(lease, keys=True).keys) == 9
    assert wire.get(b"k0", revision=written[0]).value == b"0"
