"""Snapshots, which a leader sends in place of entries that it has compacted.

`leader()` is n1, whose log has a snapshot at index 11 and its own empty entry 12, and `leader_sending_snapshot()` has
also sent that snapshot to n2. `MARK` describes a snapshot at index 11 and term 11. A member is `promotable` if it may
campaign.

`Member()` is n1 of the voters n1, n2 and n3, without pre-vote and check-quorum. A log is written as the terms of its
entries, and `entries(3, 1, 1)` is two entries of term 1 from index 3 on. A new leader appends an empty entry.
`receive`, `ack` and `tick` give the member an input, write and apply the resulting batches of work (each a `Ready`),
and return the messages that it sends. `step` only gives the input. `take_ready` begins a write, and `finish_ready`
completes it.

`progress(2)` is what a leader knows of n2: its log matches up to `match`, and `next` is the entry to send. In the state
PROBE the leader sends one append (APP) at a time to find where the logs match. In REPLICATE it does not wait for
responses.

A `Group` connects members, and `group[1]` is n1. Its `campaign`, `propose` and `tick` act on one member, and then
deliver messages until none is left, as `settle` does.
"""

import pytest

from coord.server.raft.consensus import ConfState, HardState, SnapshotMetadata
from coord.server.raft.log import Compacted, MemoryStorage, SnapshotUnavailable
from coord.server.raft.messages import Kind
from coord.server.raft.progress import ProgressState
from tests.server.raft.spec.group import ELECTION_TICKS, FOLLOWER, Group, Member, entries, of_kind


def installed(conf, index=11, term=11):
    """Return a storage that begins with a snapshot."""
    storage = MemoryStorage()
    storage.install(SnapshotMetadata(index, term, conf))
    storage.set_hard_state(HardState(term=term, vote=0, commit=index))
    return storage


def leader(**settings):
    """Return n1 as the leader of n2, with a log that begins after index 11. n2 is active, but its log is unknown."""
    member = Member(storage=installed(ConfState(voters=(1, 2))), **settings).win_election()
    member.progress(2).recent_active = True
    return member


def leader_sending_snapshot():
    """Return n1 after it has sent n2 its snapshot at index 11."""
    member = leader()
    member.progress(2).next = 11
    (snap,) = member.receive(Kind.APP_RESP, sender=2, reject=True, index=10, hint=0)
    assert snap.kind == Kind.SNAP
    assert snap.to == 2
    assert snap.snapshot == SnapshotMetadata(index=11, term=11, conf=ConfState(voters=(1, 2)))
    return member


def test_a_peer_that_needs_compacted_entries_gets_a_snapshot():
    peer = leader_sending_snapshot().progress(2)
    assert peer.state == ProgressState.SNAPSHOT
    assert peer.pending_snapshot == 11
    assert peer.next == 12


def test_an_unavailable_snapshot_is_requested_again(monkeypatch):
    """n2 needs a snapshot, but the storage has none ready. The leader sends it after the next heartbeat response."""
    member = leader()
    member.progress(2).next = 11

    def unavailable():
        raise SnapshotUnavailable

    monkeypatch.setattr(member.storage, "snapshot", unavailable)
    sent = member.receive(Kind.APP_RESP, sender=2, reject=True, index=10, hint=0)
    assert sent == []

    monkeypatch.undo()
    sent = member.receive(Kind.HEARTBEAT_RESP, sender=2)
    assert [m.kind for m in sent] == [Kind.SNAP]


def test_nothing_is_sent_during_a_snapshot():
    member = leader_sending_snapshot()
    assert member.propose() == []
    assert member.receive(Kind.HEARTBEAT_RESP, sender=2) == []


@pytest.mark.parametrize(("ok", "next_index"), [(False, 1), (True, 12)])
def test_a_reported_snapshot_leads_to_a_probe(ok, next_index):
    """The transport reports whether the snapshot at 11 has arrived. The leader continues after it, or from the start.

    Either way it sends nothing until n2 responds to a heartbeat.
    """
    member = leader_sending_snapshot()
    member.node.report_snapshot(2, ok=ok)
    peer = member.progress(2)
    assert peer.state == ProgressState.PROBE
    assert peer.pending_snapshot == 0
    assert peer.next == next_index
    assert peer.paused is True

    member.node.report_snapshot(2, ok=False)
    assert peer.next == next_index, "a second report must have no effect"
    assert member.propose() == []
    assert len(member.receive(Kind.HEARTBEAT_RESP, sender=2)) == 1


def test_a_response_ends_the_wait():
    """n2 acknowledges the snapshot at 11, and is sent entry 12 without a report from the transport."""
    member = leader_sending_snapshot()
    sent = of_kind(Kind.APP, member.ack(sender=2, index=11))
    peer = member.progress(2)

    assert peer.state == ProgressState.REPLICATE
    assert peer.match == 11
    assert peer.next == 13
    assert len(peer.inflights) == 1
    assert [entry.index for entry in sent[0].entries] == [12]


def test_an_older_snapshot_is_sufficient_if_no_entry_after_it_is_missing():
    member = leader()
    for _ in range(4):
        member.propose()
    member.core.log.commit_to(15)
    member.process_ready()
    member.storage.create_snapshot(15, ConfState(voters=(1, 2)))
    member.progress(2).snapshot(15)

    # The peer is being sent the snapshot at 15, and acknowledges older ones.
    member.ack(sender=2, index=10)
    assert member.progress(2).state is ProgressState.SNAPSHOT, "the log begins with 12"

    member.ack(sender=2, index=12)
    assert member.progress(2).state == ProgressState.REPLICATE
    assert member.progress(2).match == 12


def test_an_inactive_peer_gets_no_snapshot():
    """n2 needs entry 11, which is compacted, but has not responded recently."""
    member = leader()
    member.progress(2).next = 11
    member.progress(2).recent_active = False
    assert member.propose() == []
    assert member.progress(2).state is ProgressState.PROBE


MARK = SnapshotMetadata(index=11, term=11, conf=ConfState(voters=(1, 2, 3)))


def test_a_snapshot_replaces_the_log():
    member = Member(2, log=[1, 1], voters=(1, 2))
    member.step(Kind.SNAP, sender=1, term=11, snapshot=MARK)
    log = member.core.log
    assert log.last_index == 11
    assert log.last_term == 11
    assert log.committed == 11
    assert member.core.tracker.config.to_state() == MARK.conf

    for _ in range(2 * ELECTION_TICKS):
        member.node.tick()
    assert member.role is FOLLOWER, "a member must not campaign before its snapshot is installed"

    member.process_ready()
    assert member.storage.snapshot() == MARK

    # A duplicate is only acknowledged.
    (response,) = member.receive(Kind.SNAP, sender=1, snapshot=MARK)
    assert response.kind == Kind.APP_RESP
    assert response.index == 11
    assert member.node.has_ready() is False

    member.tick(ELECTION_TICKS)
    assert member.role is not FOLLOWER


@pytest.mark.parametrize(
    "conf",
    [
        ConfState(voters=(1, 3), learners=(2,)),
        ConfState(voters=(1, 2, 3), learners=(4,)),
    ],
)
@pytest.mark.parametrize("learner", [False, True])
def test_a_snapshot_contains_the_membership(conf, learner):
    """n2 begins as a learner or a voter, and takes its role and its peers from the snapshot's `conf`."""
    member = Member(2, voters=(1, 3) if learner else (1, 2, 3), learners=(2,) if learner else ())
    (response,) = member.receive(Kind.SNAP, sender=1, term=11, snapshot=SnapshotMetadata(index=11, term=11, conf=conf))
    assert response.index == 11
    assert member.core.tracker.config.to_state() == conf
    assert sorted(member.core.tracker.progress) == sorted({*conf.voters, *conf.learners})
    assert member.core.promotable == (2 in conf.voters)


def test_an_unneeded_snapshot_is_ignored():
    """The log has three entries, of which two are committed. A snapshot at index 1 changes nothing."""
    member = Member(2, log=[1, 1, 1], commit=2)
    (response,) = member.receive(
        Kind.SNAP, sender=1, term=1, snapshot=SnapshotMetadata(index=1, term=1, conf=ConfState(voters=(1, 2, 3)))
    )
    assert response.index == 2
    assert member.commit == 2
    assert member.terms == [1, 1, 1]

    # The log has the last entry of this snapshot, so it only advances the commit index.
    (response,) = member.receive(
        Kind.SNAP, sender=1, term=1, snapshot=SnapshotMetadata(index=3, term=1, conf=ConfState(voters=(1, 2, 3)))
    )
    assert response.index == 3
    assert member.commit == 3
    assert member.terms == [1, 1, 1]
    assert member.storage.snapshot().index == 0


def test_a_snapshot_without_this_member_is_ignored():
    member = Member(2, log=[1])
    (response,) = member.receive(
        Kind.SNAP, sender=1, term=1, snapshot=SnapshotMetadata(index=11, term=1, conf=ConfState(voters=(1, 3)))
    )
    assert response.index == 0
    assert member.terms == [1]


def test_the_sender_of_a_snapshot_is_the_leader():
    member = Member(2)
    member.receive(Kind.SNAP, sender=1, term=11, snapshot=MARK)
    assert member.node.leader == 1
    assert member.term == 11
    assert member.role == FOLLOWER


def test_a_slow_follower_catches_up_by_a_snapshot():
    group = Group.of(3)
    group.campaign(1)

    # n3 misses 100 entries, which the leader then compacts.
    group.isolate(3)
    for _ in range(100):
        group[1].node.propose(b"x")
    group.settle()
    group[1].compact(group[1].commit)

    group.heal()
    group.propose(member=1)
    for _ in range(2):
        group.tick(member=1)

    assert group[3].commit == group[1].commit
    assert group[3].storage.snapshot().index == 101
    assert group[1].progress(3).state is ProgressState.REPLICATE


def test_nothing_is_applied_before_a_snapshot_is_installed():
    """Entry 12 is already committed when it arrives, but is handed out only after the Ready with the snapshot."""
    member = Member(2, log=[1], commit=1)
    member.step(Kind.SNAP, sender=1, term=11, snapshot=MARK)
    member.step(Kind.APP, sender=1, index=11, log_term=11, entries=entries(12, 11), commit=12)
    ready = member.take_ready()
    assert ready.snapshot == MARK
    assert [entry.index for entry in ready.entries] == [12]
    assert ready.committed == []

    member.finish_ready(ready)
    assert [entry.index for entry in member.take_ready().committed] == [12]


def test_a_log_that_is_being_replaced_is_not_read():
    """Until the snapshot is installed, the disk still has the old log, which may differ."""
    log = Member(2, log=[1] * 12).core.log
    log.restore(SnapshotMetadata(index=11, term=5, conf=MARK.conf))
    assert log.term(11) == 5
    assert log.last_index == 11
    assert log.first_index == 12
    for index in (9, 10):
        with pytest.raises(Compacted):
            log.term(index)
        with pytest.raises(Compacted):
            log.entries(low=index, high=12, max_size=100)


def test_two_snapshots_in_short_succession():
    """The second one arrives while the first one is being installed."""
    member = Member(2)
    newer = SnapshotMetadata(index=20, term=11, conf=MARK.conf)

    member.step(Kind.SNAP, sender=1, term=11, snapshot=MARK)
    first = member.take_ready()
    member.step(Kind.SNAP, sender=1, term=11, snapshot=newer)
    member.finish_ready(first)
    assert member.core.log.applied == 11
    assert member.core.promotable is False

    second = member.take_ready()
    assert second.snapshot == newer

    member.finish_ready(second)
    assert member.core.log.applied == 20
    assert member.core.promotable is True
    assert member.node.has_ready() is False
