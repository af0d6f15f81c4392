"""Minimal reproductions of bugs found by the cluster simulator."""

from __future__ import annotations

import pytest

from coord.server.raft.configuration import ChangeKind
from coord.server.raft.consensus import CONF_CHANGE, ConfState, Entry, HardState, SnapshotMetadata
from coord.server.raft.messages import Kind
from tests.server.raft.spec.group import FOLLOWER, LEADER, Group, Member, change, entries, of_kind, stored

DEMOTION = Entry(1, 2, CONF_CHANGE, change((ChangeKind.ADD_LEARNER, 1)).encode())


def demoted_leader() -> Member:
    """Return n1, which has committed its own demotion at index 2 and has one more entry that no other member has."""
    storage = stored(ConfState((1, 2)), (1,))
    storage.append([DEMOTION, *entries(3, 1)])
    storage.set_hard_state(HardState(1, 1, 2))
    member = Member(1, storage=storage)
    member.process_ready()
    assert member.core.tracker.config.to_state() == ConfState((2,), (1,))
    return member


@pytest.mark.parametrize("pre_vote", [False, True])
def test_a_rejected_vote_reports_a_committed_change(pre_vote):
    storage = stored(ConfState((1, 2)), (1,))
    storage.append([DEMOTION])
    storage.set_hard_state(HardState(1, 1, 1))
    other = Member(2, storage=storage, pre_vote=pre_vote)
    leader = demoted_leader()

    # n2 does not know that the demotion is committed. n1 rejects it because of its shorter log.
    other.node.campaign()
    (request,) = other.process_ready()
    (response,) = leader.receive(
        request.kind, sender=2, term=request.term, index=request.index, log_term=request.log_term
    )
    assert response.reject is True
    assert response.commit == 2
    assert response.log_term == 1

    # From the rejection, n2 learns that it is the only voter.
    other.receive(
        response.kind, sender=1, term=response.term, reject=True, commit=response.commit, log_term=response.log_term
    )
    assert other.role == FOLLOWER
    assert other.commit == 2

    other.node.campaign()
    other.process_ready()
    assert other.role is LEADER


@pytest.mark.parametrize("term", [1, 5])
@pytest.mark.parametrize("pre_vote", [False, True])
def test_a_vote_request_reports_a_committed_promotion(pre_vote, term):
    """n1 is gone. n2 has the longest log, but does not know that n3 votes, so it waits for n1."""
    promotion = Entry(1, 2, CONF_CHANGE, change((ChangeKind.ADD_VOTER, 3)).encode())
    members = []
    for member, log, commit in ((2, [promotion, *entries(3, 1)], 1), (3, [promotion], 2)):
        storage = stored(ConfState((1, 2), (3,)), (1,))
        storage.append(log)
        storage.set_hard_state(HardState(term if member == 3 else 1, 1, commit))
        members.append(Member(member, storage=storage, pre_vote=pre_vote))
    group = Group(*members)
    group.settle()

    for member in (2, 3, 3, 2):
        group.campaign(member)
    assert group[2].role is LEADER


def test_a_commit_index_from_a_pre_vote_is_not_acknowledged_to_an_earlier_leader():
    """Figure 8 of the paper: entry 2 was committed in term 4, and n5, the leader of term 3, has another one there."""
    member = Member(1, (1, 2, 3, 4, 5), (1, 2, 2), term=3, commit=1)
    member.receive(Kind.PRE_VOTE, sender=2, term=5, index=2, log_term=2, commit=2, hint=2)
    assert member.commit == 2
    assert not member.receive(Kind.APP, sender=5, term=3, index=1, log_term=1, entries=entries(2, 3))


def test_a_vote_request_reports_a_commit_index_while_a_snapshot_is_being_installed():
    member = Member(1, (1, 2, 3), (1,))

    member.step(Kind.SNAP, sender=2, term=1, snapshot=SnapshotMetadata(9, 1, ConfState((1, 2, 3))))
    member.step(Kind.APP, sender=2, term=1, index=9, log_term=1, entries=entries(10, 1, 1), commit=9)
    member.receive(Kind.VOTE, sender=3, term=2, index=10, log_term=1, commit=10, hint=1)
    assert member.commit == 10


def test_a_leader_takes_no_commit_index_from_a_vote_request():
    member = Member(1, (1, 2, 3), (1,)).win_election()
    member.receive(Kind.PRE_VOTE, sender=2, term=9, index=1, log_term=1, commit=1, hint=1)
    assert member.role == LEADER
    assert member.commit == 0


def test_a_stranger_changes_neither_the_commit_index_nor_the_term_with_a_pre_vote():
    member = Member(1, (1, 2, 3), (1, 1))
    member.receive(Kind.PRE_VOTE, sender=9, term=9, index=1, log_term=1, commit=1, hint=1)
    assert member.term == 1
    assert member.commit == 0


def test_a_vote_request_reports_only_what_is_committed():
    member = Member(1, (1, 2), (1, 2, 3), commit=2)
    member.process_ready()
    member.node.campaign()
    (request,) = member.process_ready()
    assert request.commit == 2
    assert request.hint == 2


def test_the_commit_index_of_a_different_log_is_not_taken_over():
    member = Member(1, (1, 2, 3), (1, 1))
    member.node.campaign()
    member.process_ready()

    # None of these refers to an entry that this member has, except the last.
    member.receive(Kind.VOTE_RESP, sender=2, reject=True, commit=2, log_term=2)
    member.receive(Kind.VOTE_RESP, sender=2, reject=True, commit=3, log_term=1)
    member.receive(Kind.VOTE, sender=2, commit=2, hint=2)
    member.receive(Kind.VOTE, sender=4, commit=2, hint=1)  # not a member

    assert member.commit == 0


def test_a_snapshot_waits_for_changes_that_are_being_applied():
    storage = stored(ConfState((1, 2)), (1,))
    added = Entry(1, 2, CONF_CHANGE, change((ChangeKind.ADD_LEARNER, 3)).encode())
    storage.append([added])
    storage.set_hard_state(HardState(1, 0, 2))
    member = Member(1, storage=storage)
    mark = SnapshotMetadata(9, 1, ConfState((1, 2, 3)))

    # A snapshot that arrives while the change is being applied is ignored.
    ready = member.take_ready()
    assert added in ready.committed

    member.step(Kind.SNAP, sender=2, term=1, snapshot=mark)
    member.finish_ready(ready)
    assert member.core.tracker.config.to_state() == ConfState((1, 2), (3,))

    (response,) = of_kind(Kind.APP_RESP, member.receive(Kind.SNAP, sender=2, term=1, snapshot=mark))
    assert response.index == 9
    assert member.core.tracker.config.to_state() == ConfState((1, 2, 3))
