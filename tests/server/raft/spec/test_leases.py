"""Check-quorum, the leader lease, and pre-vote that only some members use.

With `check_quorum`, a leader steps down if no majority has responded for `ELECTION_TICKS`, and a member that has heard
from a leader within that time ignores vote requests (the lease). With `pre_vote`, a member first asks whether it would
win, without raising its term.

`Member()` is n1 of the voters n1, n2 and n3, without pre-vote and check-quorum. A log is written as the terms of its
entries, and `entries(3, 1, 1)` is two entries of term 1 from index 3 on. A new leader appends an empty entry.
`receive`, `ack` and `tick` give the member an input, write and apply the resulting batches of work (each a `Ready`),
and return the messages that it sends. `step` only gives the input. `take_ready` begins a write, and `finish_ready`
completes it.

A `Group` connects members, and `group[1]` is n1. Its `campaign`, `propose` and `tick` act on one member, and then
deliver messages until none is left, as `settle` does.
"""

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
    """For just over an election timeout, the leader hears from n2 at every tick, or from nobody."""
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
    group.tick(member=2, count=ELECTION_TICKS - 1)
    group.campaign(3)
    assert group[3].role == CANDIDATE
    assert group[2].term == 1

    # One tick later the timeout has passed. The longer random timeout keeps n2 from campaigning itself.
    group[2].core.election_timeout = 2 * ELECTION_TICKS
    group.tick(member=2)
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
    group.tick(member=1)
    assert group[1].role == FOLLOWER
    assert group[1].term == 3

    responses = [m for m in group.sent if m.kind is Kind.APP_RESP and (m.sender, m.term) == (3, 3)]
    assert responses, "a heartbeat of an earlier term must get a response"

    group.campaign(3)
    assert group[3].role is LEADER


def test_a_voter_votes_before_it_knows_that_it_is_a_member():
    """n2's own membership has only n1, so it never campaigns. n1 counts it as a voter, and needs its vote."""
    group = Group(Member(1, voters=(1, 2), check_quorum=True), Member(2, voters=(1,), check_quorum=True))
    group.tick(member=2, count=2 * ELECTION_TICKS)
    group.campaign(1)
    assert group[1].role == LEADER
    assert group[2].role == FOLLOWER
    assert group[2].node.leader == 1


@pytest.mark.parametrize("pre_vote", [False, True])
def test_only_pre_vote_keeps_a_follower_from_deposing_the_leader(pre_vote):
    """n3 campaigns although n1 leads term 2, and the others ignore it.

    Without pre-vote it has raised its term, and its response to the next heartbeat deposes n1.
    """
    group = Group.of(3, check_quorum=True, pre_vote=pre_vote, term=1)
    group.campaign(1)
    group[3].node.campaign()  # just before the heartbeat
    group.deliver(group[3].process_ready())
    group.tick(member=1)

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
    for old, new in ((2, 1), (1, 2)):
        group[old].node.transfer_leadership(new)
        group.settle()

    assert [(m.role, m.term) for m in group] == [(FOLLOWER, 3), (LEADER, 3), (PRE_CANDIDATE, 1)]

    # Without the leader n2, n1 needs the vote of n3. The rejection of its pre-vote brings n3 to the current term.
    group.heal()
    group.isolate(2)
    group.campaign(3)
    group.campaign(1)
    assert group[1].role == LEADER
    assert group[3].role == FOLLOWER


def migrating():
    """Return a group with pre-vote. n3 is a pre-candidate in term 4 and lacks the entries of n1's term."""
    group = Group(*(Member(n, log=[1], check_quorum=True, pre_vote=True) for n in (1, 2, 3)))
    group.isolate(3)
    group.campaign(1)
    group.propose(member=1)

    group[3].storage.set_hard_state(HardState(term=4, vote=3, commit=0))
    group[3].start()
    group.campaign(3)
    assert [(m.role, m.term) for m in group] == [(LEADER, 2), (FOLLOWER, 2), (PRE_CANDIDATE, 4)]
    group.heal()
    return group


def test_pre_vote_is_enabled_and_the_leader_stays():
    """n3 rejoins with term 4, as if it had campaigned before pre-vote was enabled. n1 leads term 2.

    The pre-votes of n3 do not depose n1. Its response to a heartbeat does, and n1 is then elected again.
    """
    group = migrating()

    group.campaign(3)
    group.campaign(3)
    assert group[1].role == LEADER
    assert group[3].role == PRE_CANDIDATE

    # n3 responds to the heartbeat with its later term.
    group.tick(member=1)
    assert group[1].role is not LEADER

    group.campaign(1)
    assert group[1].role is LEADER
    assert len(set(group.terms())) == 1


@pytest.mark.parametrize("better", [True, False])
def test_after_forget_leader_a_member_votes(better):
    """Once it has forgotten its leader, the member answers a pre-vote. It grants it if the log is up to date
    (`better`).
    """
    member = Member(log=[1, 1], pre_vote=True, check_quorum=True).follow(leader=2, term=1)
    responses = member.receive(Kind.PRE_VOTE, sender=3, term=2, log_term=1, index=2)
    assert responses == [], "a member with a leader ignores pre-votes"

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
    group.tick(member=1, count=2 * ELECTION_TICKS)
    assert group[1].role == FOLLOWER
    assert group[1].term == 1
    assert group[1].node.leader == 0

    group.tick(member=2, count=ELECTION_TICKS)
    group.tick(member=3, count=ELECTION_TICKS)
    group.campaign(2)
    assert group[2].role is LEADER

    # A late heartbeat from n1's term is not acknowledged.
    responses = group[2].receive(Kind.HEARTBEAT, sender=1, term=1)
    assert of_kind(Kind.HEARTBEAT_RESP, responses) == []


@pytest.mark.parametrize("kind", [Kind.VOTE, Kind.PRE_VOTE])
@pytest.mark.parametrize("forced", [True, False])
def test_a_leadership_transfer_ignores_the_lease(kind, forced):
    """The member has just heard from its leader, so it answers only a request that is marked as a transfer."""
    member = Member(check_quorum=True).follow(leader=2, term=1)
    responses = member.receive(kind, sender=3, term=2, context=TRANSFER if forced else b"")
    assert [response.reject for response in responses] == ([False] if forced else [])


def test_responses_of_a_removed_member_are_ignored():
    """n9 is not a member. The later term in its responses must not depose the leader."""
    member = Member(check_quorum=True).win_election()
    member.receive(Kind.VOTE_RESP, sender=9, term=7, reject=True)
    member.receive(Kind.APP_RESP, sender=9, term=7)
    assert member.role == LEADER
    assert member.term == 1


def test_messages_for_others_or_without_a_term_are_ignored():
    """n1 gets a vote request that is addressed to n3, and a heartbeat with term 0. It reacts to neither."""
    member = Member(storage=stored(ConfState(voters=(1, 2, 3))))

    message = of_kind(Kind.VOTE, Member(2).tick(ELECTION_TICKS))[0]
    message.to = 3
    member.node.step(message)
    member.step(Kind.HEARTBEAT, sender=2, term=0)
    assert member.process_ready() == []
    assert member.node.leader == 0
