"""Check-quorum, the leader lease, and pre-vote that only some members use."""

from __future__ import annotations

import pytest

from coord.server.raft.consensus import ConfState, HardState
from coord.server.raft.messages import TRANSFER, Kind
from tests.server.raft.spec.group import (
    CANDIDATE,
    ELECTION_TICKS,
    FOLLOWER,
    LEADER,
    PRE_CANDIDATE,
    Group,
    Member,
    of_kind,
    stored,
)


@pytest.mark.parametrize("heard", [True, False])
def test_a_leader_without_a_quorum_steps_down(heard):
    member = Member(check_quorum=True).win_election()
    for _ in range(ELECTION_TICKS + 1):
        if heard:
            member.receive(Kind.HEARTBEAT_RESP, sender=2)
        member.tick()
    assert (member.role is LEADER) is heard


def test_a_member_with_a_leader_does_not_vote():
    group = Group.of(3, check_quorum=True)
    group.campaign(1)
    group.isolate(1)

    # n2 has heard from the leader within the election timeout.
    group.tick(2, count=ELECTION_TICKS - 1)
    group.campaign(3)
    assert group[3].role == CANDIDATE
    assert group[2].term == 1

    # One tick later the timeout has passed. The longer random timeout keeps n2 from campaigning itself.
    group[2].core.election_timeout = 2 * ELECTION_TICKS
    group.tick(2)
    group.campaign(3)
    assert group[3].role is LEADER


def test_without_a_leader_votes_are_granted_immediately():
    group = Group.of(3, check_quorum=True)
    group.campaign(3)
    assert group[3].role is LEADER


def test_a_member_with_a_later_term_makes_the_leader_step_down():
    group = Group.of(3, check_quorum=True)
    group.campaign(1)
    group.isolate(1)

    # n3 raises its term, while n2 ignores its requests.
    group.campaign(3)
    group.campaign(3)
    assert group[3].term == group[2].term + 2
    assert group[2].term == 1

    group.heal()
    group.tick(1)
    assert group[1].role == FOLLOWER
    assert group[1].term == 3

    responses = [m for m in group.sent if m.kind is Kind.APP_RESP and (m.sender, m.term) == (3, 3)]
    assert responses, "a heartbeat of an earlier term must get a response"

    group.campaign(3)
    assert group[3].role is LEADER


def test_a_voter_votes_before_it_knows_that_it_is_a_member():
    group = Group(Member(1, (1, 2), check_quorum=True), Member(2, (1,), check_quorum=True))
    group.tick(2, count=2 * ELECTION_TICKS)
    group.campaign(1)
    assert group[1].role == LEADER
    assert group[2].role == FOLLOWER
    assert group[2].node.leader == 1


@pytest.mark.parametrize("pre_vote", [False, True])
def test_only_pre_vote_keeps_a_follower_from_deposing_the_leader(pre_vote):
    group = Group.of(3, check_quorum=True, pre_vote=pre_vote, term=1)
    group.campaign(1)
    group[3].node.campaign()  # just before the heartbeat
    group.deliver(group[3].process_ready())
    group.tick(1)

    if pre_vote:
        assert group.roles() == [LEADER, FOLLOWER, FOLLOWER]
        assert group.terms() == [2] * 3
    else:
        assert group[1].role == FOLLOWER
        assert group.terms() == [3, 2, 3]


def test_a_pre_candidate_of_an_old_term_does_not_block_an_election():
    group = Group.of(3, check_quorum=True, pre_vote=True)
    group.campaign(2)

    # n3 stays behind in term 1, while two transfers bring the others to term 3.
    group.isolate(3)
    group[3].node.forget_leader()
    group.campaign(3)
    for leader in (1, 2):
        group[3 - leader].node.transfer_leadership(leader)
        group.settle()

    assert [(m.role, m.term) for m in group] == [(FOLLOWER, 3), (LEADER, 3), (PRE_CANDIDATE, 1)]

    group.heal()
    group.isolate(2)
    group.campaign(3)
    group.campaign(1)
    assert group[1].role == LEADER
    assert group[3].role == FOLLOWER


def migrating():
    """Return a group that enables pre-vote. n3 is a candidate of term 4 and lacks an entry that the others have."""
    group = Group(*(Member(n, log=[1], check_quorum=True, pre_vote=True) for n in (1, 2, 3)))
    group.isolate(3)
    group.campaign(1)
    group.propose(1)

    group[3].storage.set_hard_state(HardState(4, 3, 0))
    group[3].start()
    group.campaign(3)
    assert [(m.role, m.term) for m in group] == [(LEADER, 2), (FOLLOWER, 2), (PRE_CANDIDATE, 4)]
    group.heal()
    return group


def test_pre_vote_is_enabled_and_the_leader_stays():
    group = migrating()

    group.campaign(3)
    group.campaign(3)
    assert group[1].role == LEADER
    assert group[3].role == PRE_CANDIDATE

    # n3 responds to the heartbeat with its later term.
    group.tick(1)
    assert group[1].role is not LEADER

    group.campaign(1)
    assert group[1].role is LEADER
    assert len(set(group.terms())) == 1


@pytest.mark.parametrize("better", [True, False])
def test_after_forget_leader_a_member_votes(better):
    member = Member(log=[1, 1], pre_vote=True, check_quorum=True).follow(leader=2, term=1)
    assert member.receive(Kind.PRE_VOTE, sender=3, term=2, log_term=1, index=2) == [], (
        "a member with a leader ignores pre-votes"
    )

    member.node.forget_leader()
    assert member.role == FOLLOWER
    assert member.term == 1
    assert member.node.leader == 0

    (response,) = of_kind(
        Kind.PRE_VOTE_RESP, member.receive(Kind.PRE_VOTE, sender=3, term=2, log_term=1, index=2 if better else 1)
    )
    assert response.reject is not better


def test_forget_leader_is_ignored_by_leaders_and_candidates():
    leader = Member().win_election()
    leader.node.forget_leader()
    assert leader.role == LEADER
    assert leader.node.leader == 1

    candidate = Member()
    candidate.node.campaign()
    candidate.node.forget_leader()
    assert candidate.role is CANDIDATE


def test_an_isolated_leader_steps_down():
    group = Group.of(3, check_quorum=True)
    group.campaign(1)

    group.isolate(1)
    group.tick(1, count=2 * ELECTION_TICKS)
    assert group[1].role == FOLLOWER
    assert group[1].term == 1
    assert group[1].node.leader == 0

    group.tick(2, count=ELECTION_TICKS)
    group.tick(3, count=ELECTION_TICKS)
    group.campaign(2)
    assert group[2].role is LEADER
    assert of_kind(Kind.HEARTBEAT_RESP, group[2].receive(Kind.HEARTBEAT, sender=1, term=1)) == []


@pytest.mark.parametrize("kind", [Kind.VOTE, Kind.PRE_VOTE])
@pytest.mark.parametrize("forced", [True, False])
def test_a_leadership_transfer_ignores_the_lease(kind, forced):
    member = Member(check_quorum=True).follow(leader=2, term=1)
    responses = member.receive(kind, sender=3, term=2, context=TRANSFER if forced else b"")
    assert [response.reject for response in responses] == ([False] if forced else [])


def test_responses_of_a_removed_member_are_ignored():
    """etcd rejects responses from unknown members for the same reason."""
    member = Member(check_quorum=True).win_election()
    member.receive(Kind.VOTE_RESP, sender=9, term=7, reject=True)
    member.receive(Kind.APP_RESP, sender=9, term=7)
    assert member.role == LEADER
    assert member.term == 1


def test_messages_for_others_or_without_a_term_are_ignored():
    member = Member(storage=stored(ConfState((1, 2, 3))))

    message = of_kind(Kind.VOTE, Member(2).tick(ELECTION_TICKS))[0]
    message.to = 3
    member.node.step(message)
    member.step(Kind.HEARTBEAT, sender=2, term=0)
    assert member.process_ready() == []
    assert member.node.leader == 0
