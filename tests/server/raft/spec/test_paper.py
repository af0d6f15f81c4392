"""The Raft paper, section 5: a test for each sentence that states a rule, quoted in a few words of our own.

Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm (Extended Version)". Where this core does as
etcd does instead, the test says so.
"""

from __future__ import annotations

import random

import pytest

from coord.server.consensus import NORMAL, Entry
from coord.server.raft.core import Kind, Settings
from coord.server.raft.tracker import ChangeKind
from tests.server.raft.spec.group import CANDIDATE, FOLLOWER, LEADER, E, Group, Member, entries, led, of

ADD, REMOVE, LEARN = ChangeKind.ADD_VOTER, ChangeKind.REMOVE, ChangeKind.ADD_LEARNER


# 5.1 Basics


def test_5_1_a_cluster_of_five_tolerates_two_failures():
    group = led(5)
    for member in (4, 5):
        group.isolate(member)
    group.propose(1, b"goes on")
    assert group[1].data() == [b"goes on"]
    group.isolate(3)
    group.propose(1, b"waits")
    assert group[1].data() == [b"goes on"]


def test_5_1_each_member_is_leader_follower_or_candidate_and_one_leads():
    assert led(5).roles() == [LEADER] + [FOLLOWER] * 4


def test_5_1_followers_are_passive():
    """They send no requests and only respond to leaders and candidates."""
    follower = Member().follow(2, 1)
    assert follower.tick(E - 1) == []
    assert [m.to for m in follower.hear(Kind.HEARTBEAT, 2)] == [2]


def test_5_1_a_follower_redirects_clients_to_the_leader():
    follower = Member().follow(2, 1)
    assert (follower.node.propose(b"x"), follower.node.leader) == (False, 2)


@pytest.mark.parametrize("seed", range(5))
def test_5_1_there_is_at_most_one_leader_in_a_term(seed):
    rng, group = random.Random(seed), Group.of(3)
    leaders: dict[int, int] = {}
    for _ in range(60):
        group.lost = lambda _: rng.random() < 0.3
        group.campaign(rng.choice((1, 2, 3)))
        for member in group:
            if member.role is LEADER:
                assert leaders.setdefault(member.term, member.id) == member.id
    assert len(leaders) > 5


@pytest.mark.parametrize("kind", [Kind.APP, Kind.HEARTBEAT, Kind.VOTE, Kind.APP_RESP, Kind.VOTE_RESP, Kind.SNAP])
def test_5_1_terms_are_exchanged_and_the_smaller_one_is_updated(kind):
    member = Member().follow(2, 1)
    member.hear(kind, 3, 7)
    assert member.term == 7


def test_5_1_the_current_term_never_goes_back():
    member = Member().follow(2, 5)
    for kind in Kind:
        member.hear(kind, 3, 4)
    assert member.term == 5


@pytest.mark.parametrize("leads", [True, False])
def test_5_1_a_leader_or_candidate_whose_term_is_over_follows(leads):
    member = Member()
    member.node.campaign()
    member.work()
    if leads:
        member.hear(Kind.VOTE_RESP, 2)
    assert member.role is (LEADER if leads else CANDIDATE)
    member.hear(Kind.APP_RESP, 3, 9)
    assert (member.role, member.term) == (FOLLOWER, 9)


def test_5_1_a_request_of_an_old_term_is_rejected():
    """Without pre-vote and check-quorum there is no response. With them the sender learns of the new term."""
    assert Member().follow(2, 5).hear(Kind.APP, 3, 4, entries=entries(1, 4)) == []
    (answer,) = Member(check_quorum=True).follow(2, 5).hear(Kind.APP, 3, 4)
    assert (answer.kind, answer.term) == (Kind.APP_RESP, 5)


# 5.2 Leader election


def test_5_2_members_begin_as_followers():
    assert Member().role is FOLLOWER


def test_5_2_a_follower_stays_one_while_it_hears_a_leader_or_candidate():
    member = Member()
    for term in range(1, 5):
        member.tick(E - 1)
        member.hear(Kind.HEARTBEAT, 2, term)
        member.tick(E - 1)
        member.hear(Kind.VOTE, 3, term + 1, index=9, log_term=9)
    assert (member.role, member.core.vote) == (FOLLOWER, 3)


def test_5_2_a_leader_sends_heartbeats_to_all():
    member = Member(voters=range(1, 6), heartbeat_tick=3).lead()
    assert [len(of(Kind.HEARTBEAT, member.tick())) for _ in range(6)] == [0, 0, 4, 0, 0, 4]


def test_5_2_a_follower_without_messages_for_an_election_timeout_starts_an_election():
    member = Member(log=[1, 1])
    assert member.tick(E - 1) == []
    votes = member.tick()
    assert (member.role, member.term, member.core.vote) == (CANDIDATE, 2, 1), "next term, its own vote"
    assert [(m.kind, m.to, m.term) for m in votes] == [(Kind.VOTE, 2, 2), (Kind.VOTE, 3, 2)], "to all at once"


def test_5_2_a_candidate_stays_one_until_it_wins_another_wins_or_time_passes():
    for end in ("wins", "another wins", "time passes"):
        member = Member()
        member.tick(E)
        assert member.role is CANDIDATE
        if end == "wins":
            member.hear(Kind.VOTE_RESP, 3)
            assert member.role is LEADER
        elif end == "another wins":
            member.hear(Kind.APP, 3)
            assert member.role is FOLLOWER
        else:
            member.tick(E)
            assert (member.role, member.term) == (CANDIDATE, 2)


def test_5_2_votes_of_a_majority_for_the_same_term_win():
    member = Member(voters=range(1, 6))
    member.tick(2 * E)
    assert member.term == 2
    member.hear(Kind.VOTE_RESP, 2, 1)
    member.hear(Kind.VOTE_RESP, 3, 1)
    assert member.role is CANDIDATE, "votes for the term before"
    member.hear(Kind.VOTE_RESP, 4)
    member.hear(Kind.VOTE_RESP, 4)
    assert member.role is CANDIDATE, "one vote for each"
    member.hear(Kind.VOTE_RESP, 5)
    assert member.role is LEADER


def test_5_2_a_member_votes_once_a_term_first_come_first_served():
    member = Member()
    answers = [member.hear(Kind.VOTE, candidate, 1)[0].reject for candidate in (3, 2, 3)]
    assert answers == [False, True, False]


def test_5_2_the_winner_tells_all_others_at_once():
    member = Member()
    member.node.campaign()
    member.work()
    assert {m.to for m in of(Kind.APP, member.hear(Kind.VOTE_RESP, 2))} == {2, 3}


def test_5_2_a_candidate_yields_to_a_leader_of_its_term_or_a_later_one_only():
    for term, role in ((4, CANDIDATE), (5, FOLLOWER), (6, FOLLOWER)):
        member = Member(term=4)
        member.tick(E)
        member.hear(Kind.APP, 3, term)
        assert member.role is role


def test_5_1_5_2_a_split_vote_ends_a_term_without_a_leader_and_begins_another():
    group = Group.of(4)
    for member in (1, 2):
        group[member].node.campaign()
    sent = [m for member in (1, 2) for m in group[member].work()]
    group.deliver([m for m in sent if (m.sender, m.to) in ((1, 3), (2, 4))])
    group.deliver([m for m in sent if (m.sender, m.to) not in ((1, 3), (2, 4))])
    group.settle()
    assert (LEADER in group.roles(), group.terms()) == (False, [1] * 4)
    group.tick(2, E)
    assert (group[2].role, group[2].term) == (LEADER, 2)


def test_5_2_each_election_has_a_new_random_timeout():
    member, seen = Member(randrange=random.Random(3).randrange), []
    for _ in range(20):
        before = member.term
        ticks = 0
        while member.term == before:
            member.tick()
            ticks += 1
        seen.append(ticks)
    assert len(set(seen)) > 5
    assert E <= min(seen) <= max(seen) < 2 * E


# 5.3 Log replication


def test_5_3_the_leader_appends_then_replicates_in_parallel():
    group = led()
    group[1].node.propose(b"x")
    ready = group[1].take()
    assert [one.data for one in ready.entries] == [b"x"]
    assert [(m.kind, m.to) for m in ready.messages] == [(Kind.APP, 2), (Kind.APP, 3)], "beside its own disk"


def test_5_3_an_entry_is_applied_when_it_is_safely_replicated():
    group = led()
    group.isolate(1)
    group.propose(1, b"x")
    assert group[1].data() == []
    group.heal()
    group.tick(1)
    assert group[1].data() == [b"x"]


def test_5_3_entries_are_sent_again_until_all_followers_have_them():
    """Even after the entry is committed."""
    group = led()
    group.isolate(3)
    group.propose(1, b"x")
    group.tick(1, 3)
    group.heal()
    group.tick(1)
    assert group[3].terms == group[1].terms


def test_5_3_an_entry_has_a_command_a_term_and_an_index():
    group = led()
    group.propose(1, b"x")
    assert group[2].log()[-1] == Entry(1, 2, NORMAL, b"x")


def test_5_3_committing_an_entry_commits_all_before_it():
    group = Group(Member(1, log=[1, 2]), Member(2, log=[1]), Member(3))
    group.campaign(1)
    assert [entry.index for entry in group[1].applied] == [1, 2, 3]


def test_5_3_the_commit_index_travels_with_later_messages():
    group = led()
    group.lost = lambda m: m.kind is Kind.APP and m.commit > 1
    group.propose(1, b"x")
    assert group[2].commit == 1
    group.tick(1)
    assert group[2].commit == 2, "by the heartbeat"


def test_5_3_committed_entries_are_applied_in_log_order():
    group = led()
    for number in range(20):
        group[1].node.propose(b"%d" % number)
    group.settle()
    for member in group:
        assert [entry.index for entry in member.applied] == list(range(1, 22))


@pytest.mark.parametrize("seed", range(5))
def test_5_3_log_matching(seed):
    """Same index and term: the same command, and the same log before it."""
    rng, group = random.Random(seed), Group.of(3)
    for step in range(80):
        group.lost = lambda _: rng.random() < 0.4
        if rng.random() < 0.3:
            group.campaign(rng.choice((1, 2, 3)))
        group.propose(rng.choice((1, 2, 3)), b"%d" % step)
    logs = [member.log() for member in group]
    for one in logs:
        for other in logs:
            agree = [index for index, (a, b) in enumerate(zip(one, other, strict=False)) if a.term == b.term]
            if agree:
                assert one[: agree[-1] + 1] == other[: agree[-1] + 1]


def test_5_3_a_leader_makes_one_entry_for_an_index_in_its_term():
    group = led()
    for _ in range(5):
        group.propose(1)
    assert [entry.index for entry in group[1].log()] == list(range(1, 7))


def test_5_3_a_follower_refuses_entries_without_the_one_before():
    member = Member(log=[1])
    assert member.hear(Kind.APP, 2, 2, index=2, log_term=2, entries=entries(3, 2))[0].reject
    assert member.hear(Kind.APP, 2, 2, index=1, log_term=2, entries=entries(2, 2))[0].reject
    assert not member.hear(Kind.APP, 2, 2, index=1, log_term=1, entries=entries(2, 2))[0].reject
    assert member.terms == [1, 2]


def test_5_3_the_leaders_log_replaces_what_conflicts():
    group = Group(Member(1, log=[1, 3, 3]), Member(2, log=[1, 2, 2, 2]), Member(3, log=[1]))
    group.campaign(1)
    assert group.logs() == [[1, 3, 3, 4]] * 3


def test_5_3_a_new_leader_first_tries_after_its_last_entry():
    member = Member(log=[1, 1, 1]).lead()
    assert {member.peer(peer).next for peer in (2, 3)} == {4}


def test_5_3_after_a_refusal_the_leader_goes_back_and_tries_again():
    member = Member(log=[1, 1, 1]).lead()
    (probe,) = of(Kind.APP, member.hear(Kind.APP_RESP, 2, reject=True, index=3, hint=2, log_term=1))
    assert probe.index == 2


def test_5_3_one_message_for_each_term_that_conflicts():
    group = Group(
        Member(1, log=[1] + [4] * 3 + [6] * 20, term=7), Member(2, log=[1] + [2] * 9 + [3] * 9 + [5] * 9), Member(3)
    )
    group.cut(1, 3)
    group.campaign(1)
    refusals = [m for m in group.seen if m.kind is Kind.APP_RESP and m.reject]
    assert group[2].terms == group[1].terms
    assert len(refusals) <= 3


def test_5_3_a_leader_never_changes_its_own_log():
    member = Member(log=[1, 1], term=1).lead()
    before = member.log()
    for kind in (Kind.APP_RESP, Kind.HEARTBEAT_RESP):
        member.hear(kind, 2, reject=True, index=2, hint=0)
    member.propose(b"more")
    assert member.log()[: len(before)] == before


# 5.4 Safety


def test_5_4_1_a_candidate_without_all_committed_entries_does_not_win():
    group = led()
    group.isolate(3)
    group.propose(1, b"committed")
    group.heal()
    group.campaign(3)
    assert group[3].role is not LEADER
    group.isolate(1)
    group.campaign(3)
    assert group[3].role is not LEADER


def test_5_4_1_entries_flow_from_leaders_to_followers_only():
    """So a leader must have all committed entries from the start."""
    group = led(5)
    group.isolate(5)
    group.propose(1, b"committed")
    group.heal()
    group.isolate(1)
    group.campaign(2)
    assert group[2].role is LEADER
    assert b"committed" in [entry.data for entry in group[2].log()]
    assert not any(m.entries for m in group.seen if m.to == 2 and m.term == group[2].term)


@pytest.mark.parametrize(
    ("mine", "theirs", "grants"),
    [([1, 2], [1, 3], True), ([1, 3], [1, 2, 2, 2], False), ([1, 1], [1, 1, 1], True), ([1, 1, 1], [1, 1], False)],
)
def test_5_4_1_the_later_last_term_is_the_better_log_then_the_longer(mine, theirs, grants):
    (answer,) = Member(log=mine).hear(Kind.VOTE, 2, 9, index=len(theirs), log_term=theirs[-1])
    assert answer.reject is not grants


def test_5_4_2_figure_8():
    """An entry of an old term on a majority is not committed by counting, because it can still be overwritten."""
    ids = range(1, 6)
    logs = {1: [1, 2], 2: [1, 2], 3: [1], 4: [1], 5: [1, 3]}
    group = Group(*(Member(n, ids, log, term=3) for n, log in logs.items()))
    group.isolate(5)
    group.lost = lambda m: m.kind is Kind.APP and any(entry.term == 4 for entry in m.entries)
    group.campaign(1)
    assert (group[1].role, group[1].term, group[1].terms) == (LEADER, 4, [1, 2, 4])
    group[1].hear(Kind.APP_RESP, 2, index=2)
    group[1].hear(Kind.APP_RESP, 3, index=2)
    assert group[1].commit == 0, "(c): [1,2] is on three of five"
    group.heal()
    group.isolate(1)
    group[5].core.term = group[1].term
    group.campaign(5)
    assert (group[5].role, group[2].terms[:2]) == (LEADER, [1, 3]), "(d): and now it is gone"


def test_5_4_3_no_two_members_apply_different_entries_at_an_index():
    group = Group(Member(1, log=[1, 3]), Member(2, log=[1, 2, 2]), Member(3, log=[1]))
    for leader in (1, 2, 3):
        group.campaign(leader)
        group.propose(leader, b"%d" % leader)
    for index in range(group[1].commit):
        assert len({(m.applied[index].term, m.applied[index].data) for m in group if len(m.applied) > index}) == 1


# 5.5, 5.6


def test_5_5_a_restarted_member_catches_up():
    group = led()
    group.isolate(2)
    group.propose(1, b"x")
    group[2].start(applied=1)
    group.heal()
    group.tick(1)
    assert group[2].data() == [b"x"]


def test_5_5_requests_can_be_repeated():
    """A follower that receives entries again keeps them and responds again."""
    member = Member(log=[1])
    batch = {"index": 1, "log_term": 1, "entries": entries(2, 2, 2)}
    first = member.hear(Kind.APP, 2, 2, **batch)
    member.hear(Kind.APP, 2, 2, index=3, log_term=2, entries=entries(4, 2))
    assert member.hear(Kind.APP, 2, 2, **batch) == first
    assert member.terms == [1, 2, 2, 2]


def test_5_6_the_election_timeout_is_longer_than_the_heartbeat_interval():
    with pytest.raises(ValueError, match="election_tick"):
        Settings(id=1, randrange=lambda _: 0, election_tick=5, heartbeat_tick=5)
