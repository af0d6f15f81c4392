"""The contents of a `Ready`: what a member must write, send and apply, and in which order.

The hard state is the term, the vote and the commit index. The soft state is the leader and the role. Each is None in a
`Ready` if it has not changed.

`Member()` is n1 of the voters n1, n2 and n3, without pre-vote and check-quorum. A log is written as the terms of its
entries, and `entries(3, 1, 1)` is two entries of term 1 from index 3 on. A new leader appends an empty entry.
`receive`, `ack` and `tick` give the member an input, write and apply the resulting batches of work (each a `Ready`),
and return the messages that it sends. `step` only gives the input. `take_ready` begins a write, and `finish_ready`
completes it.
"""

import pytest

from coord.server.raft.consensus import ConfState, HardState, SnapshotMetadata, SoftState
from coord.server.raft.log import MemoryStorage
from coord.server.raft.messages import Kind
from coord.server.raft.settings import Settings
from coord.server.runtime.invariant import InvariantBroken
from tests.server.raft.spec.group import FOLLOWER, Member, entries, stored


@pytest.mark.parametrize(
    ("what", "must_sync"),
    [("entries", True), ("term", True), ("vote", True), ("commit", False), ("leader", False), ("message", False)],
)
def test_only_entries_term_and_vote_need_a_sync(what, must_sync):
    """Each case sends the member a message that changes `what`, or that only needs a response ("message").

    The two vote requests without an index have an empty log, and are rejected.
    """
    member = Member(log=[1, 1], term=1)

    if what == "entries":
        member.step(Kind.APP, sender=2, term=1, index=2, log_term=1, entries=entries(3, 1))
    elif what == "term":
        member.step(Kind.VOTE, sender=2, term=2)
    elif what == "vote":
        member.step(Kind.VOTE, sender=2, term=1, index=2, log_term=1)
    elif what == "commit":
        member.follow(leader=2, term=1).step(Kind.HEARTBEAT, sender=2, commit=1)
    elif what == "leader":
        member.step(Kind.HEARTBEAT, sender=2)
        assert member.core.leader == 2
    else:
        member.step(Kind.VOTE, sender=2, term=1)

    ready = member.take_ready()
    assert ready.must_sync is must_sync
    assert ready.soft_state == (SoftState(leader=2, role=FOLLOWER) if what in ("entries", "leader") else None)
    assert (ready.hard_state is not None) is (what in ("term", "vote", "commit"))


@pytest.mark.parametrize("snapshot", [False, True])
def test_a_restart_hands_out_committed_entries(snapshot):
    """The log ends at 4 and is committed up to 3. Entries after any snapshot are applied, and none written."""
    if snapshot:
        storage = MemoryStorage()
        storage.install(SnapshotMetadata(index=2, term=1, conf=ConfState(voters=(1, 2, 3))))
        storage.append(entries(3, 1, 1))
        storage.set_hard_state(HardState(term=1, vote=0, commit=3))
    else:
        storage = stored(ConfState(voters=(1, 2, 3)), log=[1, 1, 1, 1], commit=3)

    member = Member(storage=storage)
    ready = member.take_ready()
    assert [entry.index for entry in ready.committed] == ([3] if snapshot else [1, 2, 3])
    assert ready.entries == []
    assert ready.must_sync is False
    assert ready.hard_state is None
    assert ready.snapshot is None

    member.finish_ready(ready)
    assert not member.node.has_ready()


def test_a_restart_continues_after_the_applied_entries():
    """Applied entries were committed, even if the commit index on disk is older. It is not always synced."""
    member = Member(log=[1, 1, 1, 1], commit=1)
    member.start(applied=3)
    assert member.commit == 3
    assert member.core.log.applied == 3
    assert member.take_ready().committed == []

    # The log ends at 4, so entry 5 cannot have been applied.
    with pytest.raises(InvariantBroken):
        member.start(applied=5)


def test_entries_are_replaced_while_they_are_written():
    """n3 replaces both entries during their write. Finishing that write must not mark the new ones as stored."""
    member = Member().follow(leader=2, term=2)
    member.step(Kind.APP, sender=2, term=2, entries=entries(1, 2, 2))
    writing = member.take_ready()

    member.step(Kind.APP, sender=3, term=3, entries=entries(1, 3, 3))
    member.finish_ready(writing)
    assert member.core.log.stable_index == 0
    assert [entry.term for entry in member.take_ready().entries] == [3, 3]


def test_one_ready_at_a_time():
    """`advance` ends a Ready. Taking another before that is refused, and so is advancing twice."""
    member = Member()
    member.node.campaign()
    member.take_ready()
    assert not member.node.has_ready()
    with pytest.raises(InvariantBroken):
        member.take_ready()

    member.node.advance()
    with pytest.raises(InvariantBroken):
        member.node.advance()


def test_some_messages_are_sent_after_the_sync():
    """This includes vote requests: after a crash the candidate could have a shorter log."""
    member = Member()
    member.node.campaign()
    assert [m.kind for m in member.take_ready().messages_after_sync] == [Kind.VOTE] * 2

    follower = Member(2)
    follower.step(Kind.APP, sender=1, term=1, entries=entries(1, 1))
    follower.step(Kind.HEARTBEAT, sender=1, term=1)
    ready = follower.take_ready()
    assert [m.kind for m in ready.messages] == [Kind.HEARTBEAT_RESP]
    assert [m.kind for m in ready.messages_after_sync] == [Kind.APP_RESP]


def test_a_slow_disk_does_not_delay_heartbeats():
    """`take_messages` returns the messages that need not wait for the disk, even while a Ready is being written."""
    member = Member().win_election()
    for peer in (2, 3):
        member.ack(peer)
    member.node.propose(b"x")
    writing = member.take_ready()

    # While the write is in progress, the clock ticks and another proposal arrives.
    member.node.tick()
    member.node.propose(b"y")
    sent = member.node.take_messages()
    assert [(m.kind, m.to) for m in sent] == [(kind, peer) for kind in (Kind.HEARTBEAT, Kind.APP) for peer in (2, 3)], (
        "entries are sent, too"
    )
    assert member.node.take_messages() == []

    member.step(Kind.VOTE, sender=2, term=9)
    assert member.node.take_messages() == [], "a vote is sent after the sync"

    member.finish_ready(writing)
    assert [m.kind for m in member.take_ready().messages_after_sync] == [Kind.VOTE_RESP]


def test_an_idle_member_has_no_ready():
    """Both followers have the whole log, so a round of heartbeats leaves nothing to do."""
    member = Member().win_election()
    for peer in (2, 3):
        member.ack(peer)
    member.tick()
    for peer in (2, 3):
        member.receive(Kind.HEARTBEAT_RESP, sender=peer)

    assert not member.node.has_ready()


def test_committed_entries_are_handed_out_after_the_sync():
    """Otherwise the backend could be ahead of the log after a crash."""
    member = Member(2)
    member.step(Kind.APP, sender=1, term=1, entries=entries(1, 1, data=b"x"), commit=1)
    ready = member.take_ready()
    assert member.commit == 1
    assert ready.committed == []

    member.finish_ready(ready)
    assert [entry.index for entry in member.take_ready().committed] == [1]


@pytest.mark.parametrize(
    "wrong",
    [
        {"id": 0},
        {"heartbeat_tick": 0},
        {"election_tick": 1},
        {"max_message_size": 0},
        {"max_inflight_messages": 0},
        {"max_inflight_size": 10},
        {"max_uncommitted_size": -1},
        {"applied": -1},
    ],
)
def test_invalid_settings(wrong):
    """Each setting is out of range, or conflicts with the default of another."""
    with pytest.raises(ValueError, match=r"\w"):
        Settings(**({"id": 1, "randrange": lambda _: 0} | wrong))
