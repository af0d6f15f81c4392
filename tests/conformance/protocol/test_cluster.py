"""The member list of a single member.

`wire` sends raw gRPC requests, without coord's client, to a shared server. `fresh(*flags)` starts an empty server for
one test and returns such a connection to it. Where servers differ, `expected(case)` is this server's entry in the table
in differences.py.
"""

import contextlib

from coord._wire import methods, rpc_pb2
from tests.conformance.wire import Wire


def members(wire, **fields):
    return wire.call(methods.MEMBER_LIST, rpc_pb2.MemberListRequest(**fields)).members


def test_single_member(wire):
    [member] = members(wire)
    assert wire.status().header.member_id == member.ID
    assert member.isLearner is False


def test_name_and_client_urls(wire):
    """The shared server is started without --name, so it has etcd's default name."""
    [member] = members(wire)
    assert member.name == "default"
    assert list(member.clientURLs) == [wire.server.endpoint]


def test_linearizable_list(wire):
    """A linearizable member list equals the one that the member answers from its own state."""
    assert list(members(wire, linearizable=True)) == list(members(wire))


def test_name_is_a_flag(fresh):
    assert members(fresh("--name=m1"))[0].name == "m1"


def test_ids_of_a_server_that_lost_its_data(fresh, expected):
    """etcd derives its IDs from the peer URLs, so an emptied server gets the same ones. The bundled one
    draws new IDs.
    """
    wire = fresh()
    before = wire.status().header

    wire.server.kill()
    wire.server.lose_data()
    with contextlib.closing(Wire(wire.server.start())) as again:
        after = again.status().header

    keeps_ids = expected("ids after losing the data") == "same"
    assert (after.member_id == before.member_id) == keeps_ids
    assert (after.cluster_id == before.cluster_id) == keeps_ids


def test_peer_urls(wire):
    [member] = members(wire)
    assert list(member.peerURLs) == [wire.server.peer_url]


def test_member_list_survives_a_restart(fresh):
    wire = fresh()
    before = list(members(wire))
    wire.server.restart()
    assert list(members(wire)) == before
