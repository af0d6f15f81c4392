"""The state machine: restarts, hashes, members and determinism. tests/conformance covers puts and deletes.

`machine` wraps the state machine (`sm`) of one member, in memory. Its methods apply commands as if they came from the
log, and `restarted` loads a new one from the stored data. It starts at revision 1, and each put or delete adds one.
`with refusal(status)` expects `Refused` with that status.
"""

import pytest

from coord._wire import rpc_pb2 as pb
from coord._wire.rpc_pb2 import Member
from coord._wire.statuses import (
    COMPACTED,
    FUTURE_REVISION,
    MEMBER_EXISTS,
    MEMBER_NOT_FOUND,
    MEMBER_NOT_LEARNER,
    PEER_URLS_EXIST,
)
from coord.server.runtime.invariant import InvariantBroken
from coord.server.state.entry_pb2 import Envelope, MembershipChange
from tests.server.state.machine import Machine, refusal

EMPTY_HASH = 1084519789  # of an empty store


@pytest.fixture
def machine():
    return Machine()


def test_a_restart_restores_everything(machine):
    """Keys, their history, a lease, an alarm and a compaction that has not run yet all come back from stored data."""
    machine.grant(lease=7)
    machine.put(b"k", b"1", lease=7)
    machine.put(b"k", b"2", lease=7)
    machine.put(b"l", b"3")
    machine.delete(b"l")
    machine.alarm(pb.AlarmRequest.ACTIVATE, pb.NOSPACE)
    machine.compact(3)

    again = machine.restarted()
    again.check()
    assert again.sm.revision == 5
    assert again.sm.compact_revision == 3
    assert again.sm.compaction_pending

    # A zero byte as both key and range end means all keys.
    assert again.range(b"\0", b"\0") == machine.range(b"\0", b"\0")
    assert again.range(b"\0", b"\0", revision=4) == machine.range(b"\0", b"\0", revision=4)
    assert again.sm.lessor.keys_of(7) == [b"k"]
    assert again.sm.alarms.is_set(pb.NOSPACE)
    assert again.hash_kv() == machine.hash_kv()


def test_hash_kv_returns_revision_and_compacted_revision(machine):
    """A `revision` of 0, which is the default, means the current one."""
    assert machine.hash_kv().hash == EMPTY_HASH

    # -1 means that the store was never compacted.
    assert machine.hash_kv().compact_revision == -1

    machine.put(b"k")
    machine.put(b"k")
    assert machine.hash_kv(revision=2).hash_revision == 2
    assert machine.hash_kv(revision=0) == machine.hash_kv(revision=3)

    machine.compact(3)
    assert machine.hash_kv(revision=3).compact_revision == 3
    with refusal(COMPACTED):
        machine.hash_kv(revision=2)
    with refusal(FUTURE_REVISION):
        machine.hash_kv(revision=4)

    # A negative revision covers no records, so the hash is that of the empty store.
    assert machine.hash_kv(revision=-1).hash == EMPTY_HASH


def test_member_attributes_are_kept_and_cluster_responses_have_no_revision(machine):
    """Member 10 announces its name and client URL, and both survive a restart.

    The put raises the store's revision to 2, yet the header of the response has none.
    """
    machine.put(b"k")
    machine.sm.members.put(Member(ID=10))

    response = machine.apply(
        member_attributes=Envelope(
            member_attributes={"member_id": 10, "name": "one", "client_urls": ["http://127.0.0.1:2379"]}
        ).member_attributes
    )

    assert response.header.revision == 0
    members = machine.restarted().sm.members.list()
    assert [(member.ID, member.name, list(member.clientURLs)) for member in members] == [
        (10, "one", ["http://127.0.0.1:2379"])
    ]


def test_attributes_of_an_unknown_member_are_ignored(machine):
    machine.apply(member_attributes=Envelope(member_attributes={"member_id": 10, "name": "one"}).member_attributes)
    assert machine.sm.members.list() == []


def change(machine, kind, **member):
    """Apply a membership change, and return the IDs of the members."""
    body = MembershipChange(kind=kind, member=Member(**member))
    return [member.ID for member in machine.apply(membership_change=body)]


def test_a_removed_member_id_is_never_accepted_again(machine):
    """Member 1 is removed. Even after a restart, its ID can be neither added nor removed again."""
    assert change(machine, "ADD", ID=1, peerURLs=["http://a:1"]) == [1]
    assert change(machine, "ADD", ID=2, peerURLs=["http://b:1"], isLearner=True) == [1, 2]

    # Two members cannot share a peer URL, and only a learner can be promoted.
    with refusal(PEER_URLS_EXIST):
        change(machine, "ADD", ID=3, peerURLs=["http://a:1"])
    with refusal(PEER_URLS_EXIST):
        change(machine, "UPDATE", ID=2, peerURLs=["http://a:1"])
    with refusal(MEMBER_NOT_LEARNER):
        change(machine, "PROMOTE", ID=1)
    assert change(machine, "PROMOTE", ID=2) == [1, 2]
    assert change(machine, "REMOVE", ID=1) == [2]

    again = machine.restarted()
    with refusal(MEMBER_EXISTS):
        change(again, "ADD", ID=1, peerURLs=["http://a:1"])
    with refusal(MEMBER_NOT_FOUND):
        change(again, "REMOVE", ID=1)
    assert [member.isLearner for member in again.sm.members.list()] == [False]
    assert again.sm.members.is_removed(1)


def test_an_entry_of_an_unknown_kind_stops_the_machine(machine):
    """The entry has no command that this version knows. Skipping it could leave this member with different data."""
    with pytest.raises(InvariantBroken):
        machine.sm.apply(Envelope(version=1))


def test_the_same_log_leads_to_the_same_bytes():
    """Two members apply the same commands at different times. Nothing that they store may depend on their clocks."""
    one = Machine()
    two = Machine()
    two.now = 5e6  # the clocks differ

    for machine in (one, two):
        machine.grant(lease=7)
        machine.grant(lease=8, ttl=5)
        for number in range(50):
            machine.put(b"k%d" % (number % 7), b"%d" % number, lease=(0, 7, 8)[number % 3])
        machine.delete(b"k1", b"k3")
        machine.revoke(8)
        machine.alarm(pb.AlarmRequest.ACTIVATE, pb.NOSPACE, member=3)
        machine.compact(20)

    assert one.backend._maps == two.backend._maps
