"""Elections and terms.

`Member()` is n1 of the voters n1, n2 and n3, without pre-vote and check-quorum. A log is written as the terms of its
entries, and `entries(3, 1, 1)` is two entries of term 1 from index 3 on. A new leader appends an empty entry.
`receive`, `ack` and `tick` give the member an input, write and apply the resulting batches of work (each a `Ready`),
and return the messages that it sends. `step` only gives the input. `take_ready` begins a write, and `finish_ready`
completes it. Unless `randrange` is given, the election timeout is exactly `ELECTION_TICKS`.

A `Group` connects members, and `group[1]` is n1. Its `campaign`, `propose` and `tick` act on one member, and then
deliver messages until none is left, as `settle` does.
"""

import random
from collections import Counter
from typing import Any

import pytest

from coord.server.raft import roles
from coord.server.raft.configuration import ChangeKind
from coord.server.raft.consensus import CONF_CHANGE, Entry
from coord.server.raft.messages import Kind
from coord.server.runtime.invariant import InvariantBroken
from tests.server.raft.spec.group import (
    CANDIDATE,
    ELECTION_TICKS,
    FOLLOWER,
    LEADER,
    PRE_CANDIDATE,
    Group,
    Member,
    change,
    entries,
    of_kind,
)


def in_role(role: object, **settings: Any) -> Member:
    """Return n1 of three members in this role, in term 1. A pre-candidate is in term 0."""
    member = Member(**settings, pre_vote=role is PRE_CANDIDATE)
    if role is FOLLOWER:
        member.follow(leader=2, term=1)
    elif role is LEADER:
        member.win_election()
    else:
        member.node.campaign()
        member.process_ready()
    assert member.role is role
    return member


def test_a_new_member_is_a_follower_without_leader():
    member = Member()
    assert member.role == FOLLOWER
    assert member.term == 0
    assert member.node.leader == 0
    assert member.node.has_ready() is False


@pytest.mark.parametrize("role", [FOLLOWER, CANDIDATE, LEADER])
def test_a_message_of_a_later_term_makes_a_follower(role):
    member = in_role(role)
    member.receive(Kind.APP, sender=2, term=2)
    assert member.role == FOLLOWER
    assert member.term == 2


def test_a_message_of_an_earlier_term_is_ignored():
    member = Member().follow(leader=2, term=2)
    assert member.receive(Kind.APP, sender=3, term=1, entries=entries(1, 1)) == []
    assert member.node.leader == 2
    assert member.terms == []


def test_a_leader_sends_heartbeats():
    """One tick sends a heartbeat to each follower, without entries or a position in the log."""
    member = Member().win_election()
    heartbeats = of_kind(Kind.HEARTBEAT, member.tick())
    assert [(m.to, m.index, m.log_term, m.entries) for m in heartbeats] == [(2, 0, 0, []), (3, 0, 0, [])]


@pytest.mark.parametrize("role", [FOLLOWER, CANDIDATE])
def test_a_member_without_a_leader_campaigns(role):
    member = in_role(role, log=[1], randrange=lambda n: n - 1)
    before = member.term
    # This `randrange` chooses the longest timeout.
    votes = of_kind(Kind.VOTE, member.tick(2 * ELECTION_TICKS - 1))

    assert member.role == CANDIDATE
    assert member.term == before + 1
    assert member.core.vote == 1
    assert [(m.to, m.term, m.index, m.log_term) for m in votes] == [(2, before + 1, 1, 1), (3, before + 1, 1, 1)]


@pytest.mark.parametrize(
    ("size", "granted", "rejected", "role"),
    [
        (1, 0, 0, LEADER),
        (3, 1, 0, LEADER),
        (3, 2, 0, LEADER),
        (5, 2, 0, LEADER),
        (3, 0, 2, FOLLOWER),
        (5, 0, 4, FOLLOWER),
        (5, 1, 3, FOLLOWER),
        (3, 0, 0, CANDIDATE),
        (5, 1, 0, CANDIDATE),
        (5, 0, 2, CANDIDATE),
    ],
)
def test_a_majority_decides_an_election(size, granted, rejected, role):
    """n1 campaigns among `size` voters. Besides its own vote, it gets this many grants and rejections."""
    member = Member(voters=range(1, size + 1))
    member.node.campaign()
    member.process_ready()

    rejections = [False] * granted + [True] * rejected
    for voter, reject in enumerate(rejections, start=2):
        member.receive(Kind.VOTE_RESP, sender=voter, reject=reject)
    assert member.role == role
    assert member.term == 1


@pytest.mark.parametrize(
    ("voted", "asks", "granted"), [(0, 2, True), (0, 3, True), (2, 2, True), (3, 3, True), (2, 3, False), (3, 2, False)]
)
def test_one_vote_per_term(voted, asks, granted):
    """`voted` is whom n1 has voted for in term 1, or 0 for nobody. `asks` is the member that now requests its vote."""
    member = Member(term=1, vote=voted)
    (response,) = member.receive(Kind.VOTE, sender=asks, term=1)
    assert response.kind == Kind.VOTE_RESP
    assert response.to == asks
    assert response.term == 1
    assert response.reject == (not granted)
    assert member.core.vote == (asks if granted else voted)


@pytest.mark.parametrize("later", [0, 1])
def test_a_candidate_follows_the_winner(later):
    """The candidate of term 1 gets an append from a leader of the same term, or of the next."""
    member = in_role(CANDIDATE)
    member.receive(Kind.APP, sender=2, term=1 + later)
    assert member.role == FOLLOWER
    assert member.term == 1 + later
    assert member.node.leader == 2


@pytest.mark.parametrize("role", [FOLLOWER, CANDIDATE])
def test_election_timeouts_are_random(role):
    """The timeout is drawn anew for each term. In 499 terms, every value from 10 to 19 ticks occurs, and no other."""
    member = Member(randrange=random.Random(1).randrange)
    seen = set()

    for term in range(1, 500):
        if role is FOLLOWER:
            member.follow(leader=2, term=term)
        else:
            member.node.campaign()
        seen.add(member.core.election_timeout)

    assert seen == set(range(ELECTION_TICKS, 2 * ELECTION_TICKS))


@pytest.mark.parametrize("role", [FOLLOWER, CANDIDATE])
def test_simultaneous_campaigns_are_rare(role):
    """Five members draw their timeouts in 1000 terms. In at most 30% of them, several may share the shortest."""
    draw = random.Random(2).randrange
    members = [Member(member, voters=range(1, 6), randrange=draw) for member in range(1, 6)]
    together = 0

    for term in range(1, 1001):
        for member in members:
            if role is FOLLOWER:
                member.step(Kind.HEARTBEAT, sender=member.id % 5 + 1, term=term)
            else:
                member.node.campaign()
        timeouts = [member.core.election_timeout for member in members]
        together += timeouts.count(min(timeouts)) > 1  # several members would time out first

    assert together <= 300  # of 1,000 rounds


@pytest.mark.parametrize(
    ("log", "term", "index", "granted"),
    [
        ([1], 1, 1, True),
        ([1], 1, 2, True),
        ([1], 2, 1, True),
        ([1], 2, 2, True),
        ([1, 1], 1, 1, False),
        ([1, 1], 2, 1, True),
        ([2], 1, 1, False),
        ([2], 1, 2, False),
        ([2, 2], 1, 1, False),
    ],
)
def test_only_an_up_to_date_log_gets_a_vote(log, term, index, granted):
    """The voter has `log`, and the candidate's last entry has `term` and `index`. The term decides first, then the
    index.
    """
    member = Member(log=log)
    (response,) = member.receive(Kind.VOTE, sender=2, term=3, log_term=term, index=index)
    assert response.reject is not granted


@pytest.mark.parametrize("kind", [Kind.VOTE, Kind.PRE_VOTE])
@pytest.mark.parametrize("term", range(4))
@pytest.mark.parametrize("index", range(4))
@pytest.mark.parametrize("voted", [0, 2, 3])
def test_votes_compare_logs(kind, term, index, voted):
    """The voter's log is [2, 2], and the last entry of the candidate n2 has `term` and `index`.

    The voter has `voted` for nobody (0), for n2 or for n3.
    """
    member = Member(log=[2, 2], term=3, vote=voted)

    (response,) = member.receive(kind, sender=2, term=3, log_term=term, index=index)
    up_to_date = term == 3 or (term == 2 and index >= 2)
    granted = up_to_date and voted != 3
    assert response.reject is not granted


@pytest.mark.parametrize("log", [[1], [1, 2]])
def test_a_vote_request_contains_the_last_entry(log):
    """n1 receives `log` from a leader, and then times out. It asks for the next term, with its last index and term."""
    member = Member()
    member.receive(Kind.APP, sender=2, term=log[-1], entries=entries(1, *log))
    votes = of_kind(Kind.VOTE, member.tick(2 * ELECTION_TICKS - 1))
    assert [(m.to, m.term, m.index, m.log_term) for m in votes] == [
        (voter, log[-1] + 1, len(log), log[-1]) for voter in (2, 3)
    ]


@pytest.mark.parametrize("pre_vote", [False, True])
@pytest.mark.parametrize(
    ("size", "silent", "wins"), [(3, 0, True), (3, 1, True), (3, 2, False), (4, 2, False), (5, 2, True)]
)
def test_an_election_needs_responses_from_a_majority(size, silent, wins, pre_vote):
    """`silent` of the `size` members are cut off. A pre-vote that fails does not raise the term."""
    group = Group.of(size, pre_vote=pre_vote)
    for member in range(2, 2 + silent):
        group.isolate(member)
    group.campaign(1)

    loser_role = PRE_CANDIDATE if pre_vote else CANDIDATE
    assert group[1].role == (LEADER if wins else loser_role)
    assert group[1].term == (0 if pre_vote and not wins else 1)


@pytest.mark.parametrize("pre_vote", [False, True])
def test_every_member_can_lead(pre_vote):
    group = Group.of(3, pre_vote=pre_vote)
    for turn in range(9):
        leader = turn % 3 + 1
        group.campaign(leader)
        assert [m.role is LEADER for m in group] == [m.id == leader for m in group]


@pytest.mark.parametrize("pre_vote", [False, True])
def test_newer_uncommitted_entries_are_replaced(pre_vote):
    """n3 led term 2 with the votes of n4 and n5, and replicated its entry to no other member."""
    ids = range(1, 6)
    group = Group(
        Member(1, voters=ids, log=[1], pre_vote=pre_vote),
        Member(2, voters=ids, log=[1], pre_vote=pre_vote),
        Member(3, voters=ids, log=[2], vote=3, pre_vote=pre_vote),
        Member(4, ids, term=2, vote=3, pre_vote=pre_vote),
        Member(5, ids, term=2, vote=3, pre_vote=pre_vote),
    )

    # The first campaign only brings n1 to term 2, in which n3, n4 and n5 have already voted.
    group.campaign(1)
    assert group[1].role == FOLLOWER
    assert group[1].term == 2

    group.campaign(1)
    assert group[1].role == LEADER
    assert group[1].term == 3
    assert group.logs() == [[1, 3]] * 5


@pytest.mark.parametrize("role", [FOLLOWER, PRE_CANDIDATE, CANDIDATE, LEADER])
@pytest.mark.parametrize("kind", [Kind.VOTE, Kind.PRE_VOTE])
@pytest.mark.parametrize("good", [False, True])
def test_votes_do_not_depend_on_the_role(role, kind, good):
    """n3 asks for a vote in the next term, with a log that is up to date (`good`) or not.

    A real request makes the member a follower in that term, even if it rejects it. A pre-vote changes nothing.
    """
    member = in_role(role, log=[1])
    before = (member.role, member.term, member.core.vote, member.node.leader)
    old_term = member.term
    term = old_term + 1

    response = member.receive(kind, sender=3, term=term, log_term=9 if good else 0, index=9)[0]
    assert response.term == (term if good or kind is Kind.VOTE else old_term)
    assert response.reject == (not good)
    if kind is Kind.PRE_VOTE:
        assert (member.role, member.term, member.core.vote, member.node.leader) == before
    else:
        assert member.role == FOLLOWER
        assert member.term == term
        assert member.core.vote == (3 if good else 0)


def compete_for_leadership(pre_vote):
    """Let n1 and n3 campaign at once. n1 wins and appends an entry; then n3, which lacks it, campaigns again."""
    group = Group.of(3, pre_vote=pre_vote)
    group.cut(1, 3)
    group[1].node.campaign()
    group[3].node.campaign()
    group.settle()
    assert group[1].role == LEADER
    assert group[3].role == CANDIDATE

    group.heal()
    group.campaign(3)
    return group


def test_a_candidate_with_a_stale_log_deposes_the_leader_but_loses():
    """n3 lacks the entry of the leader n1, and campaigns. Its later term ends n1's, but nobody votes for it."""
    group = compete_for_leadership(pre_vote=False)
    assert group.roles() == [FOLLOWER] * 3
    assert group.terms() == [2] * 3
    assert group.logs() == [[1], [1], []]


def test_a_pre_candidate_with_a_stale_log_does_not_depose_the_leader():
    """n3 lacks the entry of the leader n1, and campaigns. Its pre-vote fails, so no term changes."""
    group = compete_for_leadership(pre_vote=True)
    assert group.roles() == [LEADER, FOLLOWER, FOLLOWER]
    assert group.terms() == [1] * 3


def test_a_candidate_concedes():
    """n1 campaigns while it is cut off, and n3 wins the same term. Reconnected, n1 follows n3 and gets its log."""
    group = Group.of(3)

    group.isolate(1)
    group.campaign(1)
    group.campaign(3)
    assert group[1].role == CANDIDATE
    assert group[3].role == LEADER

    group.heal()
    group.tick(member=3)
    group.propose(member=3)

    assert group[1].role == FOLLOWER
    assert group[1].term == 1
    assert group[1].node.leader == 3
    assert group.logs() == [[1, 1]] * 3


@pytest.mark.parametrize("pre_vote", [False, True])
def test_a_sole_member_becomes_leader_immediately(pre_vote):
    member = Member(voters=(1,), pre_vote=pre_vote)
    member.node.campaign()
    member.process_ready()
    assert member.role == LEADER
    assert member.term == 1
    assert member.commit == 1


def test_delayed_messages_of_former_leaders_are_ignored():
    group = Group.of(3)
    for leader in (1, 2, 1):
        group.campaign(leader)

    # An append from n2's term arrives after n1 was elected again.
    group[1].receive(Kind.APP, sender=2, term=2, index=2, log_term=2, entries=entries(3, 2))
    group.propose(member=1)
    assert group.logs() == [[1, 2, 3, 3]] * 3


def test_a_split_vote_with_pre_vote_is_decided_in_the_next_term():
    group = Group.of(3, pre_vote=True, term=1)
    group.campaign(1)
    group.isolate(1)

    # Without the leader, the other two campaign at the same time.
    group[2].node.campaign()
    group[3].node.campaign()
    group.settle()
    assert [(m.role, m.term) for m in (group[2], group[3])] == [(CANDIDATE, 3)] * 2

    group.campaign(2)
    assert [(m.role, m.term) for m in (group[2], group[3])] == [(LEADER, 4), (FOLLOWER, 4)]


def test_a_member_with_a_leader_ignores_pre_votes():
    group = Group.of(3, pre_vote=True, check_quorum=True)
    group.campaign(1)
    group.isolate(1)

    # n2 still believes in n1, so it ignores the pre-vote of n3.
    group.campaign(3)
    assert group[3].role == PRE_CANDIDATE
    assert group[2].role == FOLLOWER

    # By campaigning, n3 has given up on n1. So it votes for n2.
    group.campaign(2)
    assert group[2].role == LEADER
    assert group[3].role == FOLLOWER


def test_a_late_own_vote_does_not_count():
    """A candidate counts its own vote once that is on disk. By then, this one has become a follower."""
    member = Member()
    member.node.campaign()
    writing = member.take_ready()

    # Another member wins while the own vote is being written.
    member.step(Kind.HEARTBEAT, sender=2, term=1)
    member.finish_ready(writing)
    member.process_ready()
    assert member.role == FOLLOWER
    assert member.core.tracker.votes == {}


def test_the_own_pre_vote_is_not_a_vote():
    """n1 becomes a candidate while the Ready of its pre-vote is still being processed."""
    member = Member(pre_vote=True)
    member.node.campaign()
    writing = member.take_ready()
    member.step(Kind.PRE_VOTE_RESP, sender=2, term=1)
    assert member.role == CANDIDATE
    assert member.term == 1

    member.finish_ready(writing)
    assert member.core.tracker.votes == {}

    member.step(Kind.VOTE_RESP, sender=2)
    assert member.role is CANDIDATE, "its own vote is not on its disk"

    member.process_ready()
    assert member.role is LEADER


@pytest.mark.parametrize("kind", [Kind.HEARTBEAT, Kind.APP])
def test_a_candidate_catches_up_with_the_winner(kind):
    group = Group.of(3)

    # n3 misses the election and an entry, and campaigns in the same term.
    group.isolate(3)
    group.campaign(1)
    group.propose(member=1)
    group.campaign(3)
    group.heal()

    assert group[3].role == CANDIDATE
    assert group[3].term == 1

    # The first message to reach n3 is a heartbeat or an append. Appends to it are paused, because it has not responded.
    if kind is Kind.HEARTBEAT:
        group.tick(member=1)
    else:
        group[1].progress(3).paused = False
        group.propose(member=1)
    group.tick(member=1)

    assert group[3].role == FOLLOWER
    assert group[3].terms == group[1].terms


def test_no_campaign_before_a_change_is_applied():
    """Entry 2 adds a voter. Until it is applied, votes would be counted against the old membership."""
    member = Member(max_committed_size=1)
    log = [
        *entries(1, 1, data=b"x"),
        Entry(term=1, index=2, kind=CONF_CHANGE, data=change((ChangeKind.ADD_VOTER, 4)).encode()),
    ]
    member.receive(Kind.APP, sender=2, term=1, entries=log)

    # The change is committed but not applied: neither a timeout nor a transfer starts an election.
    member.step(Kind.HEARTBEAT, sender=2, term=1, commit=2)
    held = member.take_ready()
    member.node.tick()
    for _ in range(2 * ELECTION_TICKS):
        member.node.tick()
    member.step(Kind.TIMEOUT_NOW, sender=2)

    assert member.role == FOLLOWER
    assert member.term == 1

    # Once it is applied, both do.
    member.finish_ready(held)
    member.process_ready()
    member.step(Kind.TIMEOUT_NOW, sender=2)
    assert member.role == CANDIDATE
    assert member.term == 2

    member.receive(Kind.HEARTBEAT, sender=2, term=3)
    member.tick(ELECTION_TICKS)
    assert member.role == CANDIDATE
    assert member.term == 4


@pytest.mark.parametrize("pre_vote", [False, True])
def test_a_leader_does_not_campaign(pre_vote):
    member = Member(pre_vote=pre_vote).win_election()
    member.node.campaign()
    assert member.role == LEADER
    assert member.term == 1
    assert member.process_ready() == []


@pytest.mark.parametrize(
    ("voters", "learners", "promotable"),
    [((1,), (), True), ((1, 2, 3), (), True), ((), (), False), ((2, 3), (), False), ((2, 3), (1,), False)],
)
def test_only_a_voter_campaigns(voters, learners, promotable):
    """`promotable` says whether n1 may campaign. If not, it is still a follower after three election timeouts."""
    member = Member(voters=voters, learners=learners)
    member.tick(3 * ELECTION_TICKS)
    assert member.core.promotable is promotable
    assert (member.role is FOLLOWER) is not promotable


def test_a_learner_does_not_campaign():
    member = Member(2, voters=(1,), learners=(2,))
    member.tick(3 * ELECTION_TICKS)
    member.receive(Kind.TIMEOUT_NOW, sender=1, term=1)
    assert member.role is FOLLOWER

    # After its promotion, it does.
    member.node.apply_conf_change(change((ChangeKind.ADD_VOTER, 2)))
    member.tick(ELECTION_TICKS)
    assert member.role is CANDIDATE

    member.receive(Kind.VOTE_RESP, sender=1)
    assert member.role is LEADER


def test_a_learner_votes():
    """A learner may have been promoted without knowing it, so it grants its vote and stores it."""
    member = Member(2, voters=(1,), learners=(2,))
    (response,) = member.receive(Kind.VOTE, sender=1, term=2)
    assert response.reject is False
    assert member.core.vote == 1
    assert member.storage.hard_state.vote == 1


def test_a_learner_votes_before_it_knows_of_its_promotion():
    group = Group(*(Member(n, voters=(1, 2), learners=(3,)) for n in (1, 2, 3)))
    group.campaign(1)

    # n3 is promoted while it is cut off.
    group.isolate(3)
    group[1].change((ChangeKind.ADD_VOTER, 3))
    group.settle()
    assert 3 in group[2].core.tracker.config.voters

    # With n1 gone, n2 needs the vote of n3.
    group.heal()
    group.isolate(1)
    group.campaign(2)

    assert group[2].role == LEADER
    assert group[3].terms == group[2].terms
    assert 3 in group[3].core.tracker.config.voters


@pytest.mark.parametrize(
    ("role", "become"),
    [(FOLLOWER, roles.become_leader), (LEADER, roles.become_pre_candidate), (LEADER, roles.become_candidate)],
)
def test_impossible_changes_of_role_are_refused(role, become):
    with pytest.raises(InvariantBroken):
        become(in_role(role).core)


def test_state_after_each_change_of_role():
    """n1 goes from term 3 through all roles. Only a real campaign raises the term, and the leader appends one entry."""
    core = Member(term=3).core
    roles.become_pre_candidate(core)
    assert core.term == 3
    assert core.vote == 0
    assert core.leader == 0
    assert core.role == PRE_CANDIDATE

    roles.become_candidate(core)
    assert core.term == 4
    assert core.vote == 1
    assert core.leader == 0
    assert core.role == CANDIDATE

    roles.become_leader(core)
    assert core.term == 4
    assert core.vote == 1
    assert core.leader == 1
    assert core.role == LEADER
    assert Counter(entry.term for entry in core.log.unstable.entries) == {4: 1}
