"""The Raft paper, section 5: the rules that no other module covers.

Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm (Extended Version)".
Tests say where this core follows etcd instead. The other rules are in `test_elections.py` (sections 5.1, 5.2 and
5.4.1), and in `test_replication.py` and `test_conflicts.py` (5.3 and 5.4.2).
`tests/simulation/raft` checks the safety properties of figure 3.

`Member()` is n1 of the voters n1, n2 and n3, without pre-vote and check-quorum. A log is written as the terms of its
entries, and `entries(3, 1, 1)` is two entries of term 1 from index 3 on. A new leader appends an empty entry.
`receive`, `ack` and `tick` give the member an input, write and apply the resulting batches of work (each a `Ready`),
and return the messages that it sends. `step` only gives the input. `take_ready` begins a write, and `finish_ready`
completes it.

A `Group` connects members, and `group[1]` is n1. Its `campaign`, `propose` and `tick` act on one member, and then
deliver messages until none is left, as `settle` does.
"""

import pytest

from coord.server.raft.messages import Kind
from coord.server.raft.settings import Settings
from tests.server.raft.spec.group import (
    CANDIDATE,
    ELECTION_TICKS,
    FOLLOWER,
    LEADER,
    Group,
    Member,
    entries,
    group_with_leader,
)

# 5.1 Basics


@pytest.mark.parametrize("kind", [Kind.APP, Kind.HEARTBEAT, Kind.VOTE, Kind.APP_RESP, Kind.VOTE_RESP, Kind.SNAP])
def test_5_1_terms_are_exchanged_and_the_smaller_one_is_updated(kind):
    member = Member().follow(leader=2, term=1)
    member.receive(kind, sender=3, term=7)
    assert member.term == 7


def test_5_1_the_current_term_never_goes_back():
    member = Member().follow(leader=2, term=5)
    for kind in Kind:
        member.receive(kind, sender=3, term=4)
    assert member.term == 5


def test_5_1_a_request_of_an_old_term_is_rejected():
    """Without pre-vote and check-quorum there is no response. With check-quorum, the sender learns of the new term."""
    assert Member().follow(leader=2, term=5).receive(Kind.APP, sender=3, term=4, entries=entries(1, 4)) == []
    (response,) = Member(check_quorum=True).follow(leader=2, term=5).receive(Kind.APP, sender=3, term=4)
    assert response.kind == Kind.APP_RESP
    assert response.term == 5


# 5.2 Leader election


def test_5_2_a_follower_stays_one_while_it_hears_a_leader_or_candidate():
    """One tick before each timeout, the member gets a heartbeat or grants a vote. Both restart its timer."""
    member = Member()
    for term in range(1, 5):
        member.tick(ELECTION_TICKS - 1)
        member.receive(Kind.HEARTBEAT, sender=2, term=term)
        member.tick(ELECTION_TICKS - 1)
        member.receive(Kind.VOTE, sender=3, term=term + 1, index=9, log_term=9)

    assert member.role == FOLLOWER
    assert member.core.vote == 3


def test_5_2_votes_of_a_majority_for_the_same_term_win():
    """After two timeouts, n1 campaigns for term 2. It needs two of the four other votes."""
    member = Member(voters=range(1, 6))
    member.tick(2 * ELECTION_TICKS)
    assert member.term == 2

    member.receive(Kind.VOTE_RESP, sender=2, term=1)
    member.receive(Kind.VOTE_RESP, sender=3, term=1)
    assert member.role is CANDIDATE, "votes of an earlier term must not count"

    member.receive(Kind.VOTE_RESP, sender=4)
    member.receive(Kind.VOTE_RESP, sender=4)
    assert member.role is CANDIDATE, "a duplicate vote must not count"

    member.receive(Kind.VOTE_RESP, sender=5)
    assert member.role is LEADER


def test_5_1_5_2_a_split_vote_ends_a_term_without_a_leader_and_begins_another():
    group = Group.of(4)

    # n1 and n2 campaign together. n3 hears from n1 first, and n4 from n2.
    for member in (1, 2):
        group[member].node.campaign()
    sent = [m for member in (1, 2) for m in group[member].process_ready()]
    group.deliver([m for m in sent if (m.sender, m.to) in ((1, 3), (2, 4))])
    group.deliver([m for m in sent if (m.sender, m.to) not in ((1, 3), (2, 4))])
    group.settle()

    assert LEADER not in group.roles()
    assert group.terms() == [1] * 4

    group.tick(member=2, count=ELECTION_TICKS)
    assert group[2].role == LEADER
    assert group[2].term == 2


# 5.3 Log replication


def test_5_3_the_leader_appends_then_replicates_in_parallel():
    group = group_with_leader()
    group[1].node.propose(b"x")
    ready = group[1].take_ready()
    assert [one.data for one in ready.entries] == [b"x"]
    assert [(m.kind, m.to) for m in ready.messages] == [(Kind.APP, 2), (Kind.APP, 3)], "sent before the leader's sync"


def test_5_3_the_commit_index_travels_with_later_messages():
    """The appends that announce the commit of entry 2 are dropped."""
    group = group_with_leader()
    group.should_drop = lambda m: m.kind is Kind.APP and m.commit > 1
    group.propose(member=1, data=b"x")
    assert group[2].commit == 1
    group.tick(member=1)
    assert group[2].commit == 2, "the heartbeat must carry the commit index"


# 5.4 Safety


def test_5_4_2_figure_8():
    """An entry of an old term on a majority is not committed by counting, because it can still be overwritten."""
    ids = range(1, 6)
    logs = {1: [1, 2], 2: [1, 2], 3: [1], 4: [1], 5: [1, 3]}
    group = Group(*(Member(n, ids, log, term=3) for n, log in logs.items()))

    # n1 wins term 4, but the entry of that term reaches no other member.
    group.isolate(5)
    group.should_drop = lambda m: m.kind is Kind.APP and any(entry.term == 4 for entry in m.entries)
    group.campaign(1)
    assert group[1].role == LEADER
    assert group[1].term == 4
    assert group[1].terms == [1, 2, 4]

    # n1 is told that n2 and n3 have entry 2, of term 2. (c) and (d) are the steps in the figure.
    group[1].receive(Kind.APP_RESP, sender=2, index=2)
    group[1].receive(Kind.APP_RESP, sender=3, index=2)
    assert group[1].commit == 0, "(c): [1,2] is on three of five"

    # n5 takes over with its entry of term 3.
    group.heal()
    group.isolate(1)
    group[5].core.term = group[1].term
    group.campaign(5)

    assert (group[5].role, group[2].terms[:2]) == (LEADER, [1, 3]), "(d): the uncommitted entry is overwritten"


# 5.5, 5.6


def test_5_5_requests_can_be_repeated():
    """A follower that receives entries again keeps them and responds again."""
    member = Member(log=[1])
    batch = {"index": 1, "log_term": 1, "entries": entries(2, 2, 2)}

    first = member.receive(Kind.APP, sender=2, term=2, **batch)
    member.receive(Kind.APP, sender=2, term=2, index=3, log_term=2, entries=entries(4, 2))
    repeated = member.receive(Kind.APP, sender=2, term=2, **batch)

    assert repeated == first
    assert member.terms == [1, 2, 2, 2]


def test_5_6_the_election_timeout_is_longer_than_the_heartbeat_interval():
    with pytest.raises(ValueError, match="election_tick"):
        Settings(id=1, randrange=lambda _: 0, election_tick=5, heartbeat_tick=5)
