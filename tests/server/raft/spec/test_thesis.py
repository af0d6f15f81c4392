"""Ongaro's thesis, chapters 3 to 6 and section 9.6: the rules that are not in the paper.

The remaining ones are in `test_leases.py` (sections 4.2.3 and 6.2), `test_reads.py` (6.4), `test_transfer.py` (3.10)
and `test_membership.py` (4.1).

`Member()` is n1 of the voters n1, n2 and n3, without pre-vote and check-quorum. A log is written as the terms of its
entries, and `entries(3, 1, 1)` is two entries of term 1 from index 3 on. A new leader appends an empty entry.
`receive`, `ack` and `tick` give the member an input, write and apply the resulting batches of work (each a `Ready`),
and return the messages that it sends. `step` only gives the input. `take_ready` begins a write, and `finish_ready`
completes it.

A `Group` connects members, and `group[1]` is n1. Its `campaign`, `propose` and `tick` act on one member, and then
deliver messages until none is left, as `settle` does.
"""

import pytest

from coord.server.raft.configuration import ChangeKind
from coord.server.raft.consensus import CONF_CHANGE, HardState, ReadState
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
    entries,
    group_with_leader,
    of_kind,
)

ADD = ChangeKind.ADD_VOTER
REMOVE = ChangeKind.REMOVE
LEARN = ChangeKind.ADD_LEARNER


# 3.8 Persisted state


def test_3_8_term_and_vote_are_durable_before_the_answer():
    """Otherwise a member could vote twice in a term."""
    member = Member()
    member.step(Kind.VOTE, sender=2, term=1)
    ready = member.take_ready()
    assert ready.hard_state == HardState(term=1, vote=2, commit=0)
    assert ready.must_sync is True
    assert [m.kind for m in ready.messages_after_sync] == [Kind.VOTE_RESP]

    # The member restarts without having written that Ready.
    member.start()
    (response,) = member.receive(Kind.VOTE, sender=3, term=1)
    assert response.reject is False, "a vote that was never synced or sent is not binding"

    # The vote for n3 was written, so it survives the next restart.
    member.start()
    (response,) = member.receive(Kind.VOTE, sender=2, term=1)
    assert response.reject


@pytest.mark.parametrize("commit", [0, 2])
def test_3_8_the_commit_index_may_be_lost(commit):
    """The commit index is not synced. If it is lost, the next heartbeat restores it, and the entries are applied."""
    group = group_with_leader()
    group.propose(member=1, data=b"x")

    # n2 restarts with this commit index on its disk.
    group[2].storage.set_hard_state(HardState(term=1, vote=1, commit=commit))
    group[2].applied = []
    group[2].start()
    group[2].process_ready()

    assert len(group[2].applied) == commit
    group.tick(member=1)
    assert group[2].applied_data() == [b"x"]


def test_3_8_a_member_that_lost_its_disk_must_not_rejoin_with_its_id():
    """Entries that the member had acknowledged are gone. It detects that a committed entry is missing and stops."""
    member = Member()
    with pytest.raises(InvariantBroken, match="missing"):
        member.receive(Kind.HEARTBEAT, sender=2, term=1, commit=5)


# 4 Membership changes


def test_4_1_a_leader_changes_nothing_before_it_has_committed_in_its_term():
    """Otherwise single-member changes by leaders of different terms could overlap (the bug found in 2015)."""
    member = Member(log=[1]).win_election()
    member.change((ADD, 4))

    # The log has the inherited entry, the leader's empty one, and another empty one in place of the change.
    assert [entry.kind == CONF_CHANGE for entry in member.log()] == [False, False, False]


def test_4_1_members_accept_messages_from_outside_their_configuration():
    """A new member has no configuration, and the vote of a candidate outside the configuration may be needed."""
    new = Member(4, voters=())
    (response,) = new.receive(Kind.APP, sender=1, term=1, entries=entries(1, 1))
    assert not response.reject

    (response,) = Member().receive(Kind.VOTE, sender=9, term=1)
    assert not response.reject


def test_4_2_1_a_learner_does_not_count_until_it_has_caught_up():
    """The learner n3 is cut off. The two voters commit without it, and the leader's status shows that it lags."""
    group = Group(*(Member(n, voters=(1, 2)) for n in (1, 2, 3)))
    group.campaign(1)
    group[1].change((LEARN, 3))
    group.settle()

    group.isolate(3)
    group.propose(member=1, data=b"x")
    assert group[1].applied_data() == [b"x"]

    status = group[1].node.status()
    assert status.peers[3].match < status.peers[1].match, "the status must show that the learner lags"


@pytest.mark.parametrize("option", [True, False])
def test_4_2_2_a_removed_leader_leaves_when_its_removal_is_committed(option):
    """This requires the option. By default, as in etcd, it leads until another member is elected."""
    group = Group.of(3, step_down_on_removal=option)
    group.campaign(1)

    group.isolate(1)
    group[1].change((REMOVE, 1))
    group.settle()
    assert group[1].role is LEADER, "the leader must stay until its removal is committed"

    group.heal()
    group.tick(member=1)
    group.tick(member=1)
    assert (group[1].role is FOLLOWER) is option


def test_4_2_3_a_leader_ignores_disruptive_vote_requests():
    member = Member(check_quorum=True).win_election()
    assert member.receive(Kind.VOTE, sender=3, term=9, index=9, log_term=9) == []
    assert member.role is LEADER


# 6 Clients


def test_6_4_a_read_waits_for_the_commit_index_at_its_start():
    group = group_with_leader()
    group.propose(member=1, data=b"a")

    # The read starts at index 2, and another entry is committed before it is confirmed.
    group[1].node.read_index(b"t")
    heartbeats = of_kind(Kind.HEARTBEAT, group[1].process_ready())
    group.propose(member=1, data=b"b")
    group.deliver(heartbeats)
    group.settle()

    assert group[1].reads == [ReadState(b"t", index=2)]


def test_6_4_a_majority_confirms_that_no_later_leader_is_there():
    """While the leader is cut off, its read gets no result. The first heartbeat that is answered completes it."""
    group = group_with_leader()

    group.isolate(1)
    group[1].node.read_index(b"t")
    group.settle()
    group.tick(member=1)
    assert group[1].reads == []

    group.heal()
    group.tick(member=1)
    assert group[1].reads == [ReadState(b"t", index=1)]


# 9.6 Pre-vote


def test_9_6_a_pre_vote_needs_an_up_to_date_log_and_no_active_leader():
    heard = Member(check_quorum=True).follow(leader=2, term=1)
    assert heard.receive(Kind.PRE_VOTE, sender=3, term=2) == []

    # Without a leader, the member answers. The candidate's log is empty, so it is rejected if the member has an entry.
    for log, reject in (([], False), ([1], True)):
        (response,) = Member(log=log, term=1).receive(Kind.PRE_VOTE, sender=3, term=2)
        assert response.reject is reject


def test_9_6_a_response_to_an_earlier_pre_vote_does_not_count():
    """A granted pre-vote has the term that was asked for, which is 4 here. One with term 3 is stale."""
    member = Member(pre_vote=True, term=3)
    member.tick(ELECTION_TICKS)
    member.receive(Kind.PRE_VOTE_RESP, sender=2, term=3)
    assert member.role is PRE_CANDIDATE
    member.receive(Kind.PRE_VOTE_RESP, sender=2, term=4)
    assert member.role is CANDIDATE
