"""Minimal reproductions of bugs found by the cluster simulator.

Most are about a rule that etcd lacks: when a vote is rejected, the two members learn each other's commit index, so that
a committed change of the membership becomes known without a leader. A request has that entry's term in `hint`, and a
rejection in `log_term`.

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
from coord.server.raft.consensus import CONF_CHANGE, ConfState, Entry, HardState, SnapshotMetadata
from coord.server.raft.messages import Kind
from tests.server.raft.spec.group import FOLLOWER, LEADER, Group, Member, change, entries, of_kind, stored

DEMOTION = Entry(term=1, index=2, kind=CONF_CHANGE, data=change((ChangeKind.ADD_LEARNER, 1)).encode())


def demoted_leader() -> Member:
    """Return n1, which has committed its own demotion at index 2 and has one more entry that no other member has."""
    storage = stored(ConfState(voters=(1, 2)), log=(1,))
    storage.append([DEMOTION, *entries(3, 1)])
    storage.set_hard_state(HardState(term=1, vote=1, commit=2))
    member = Member(1, storage=storage)
    member.process_ready()
    assert member.core.tracker.config.to_state() == ConfState(voters=(2,), learners=(1,))
    return member


@pytest.mark.parametrize("pre_vote", [False, True])
def test_a_rejected_vote_reports_a_committed_change(pre_vote):
    """n1 has demoted itself, so it cannot lead. n2 must learn of that, or it would need n1's vote forever."""
    storage = stored(ConfState(voters=(1, 2)), log=(1,))
    storage.append([DEMOTION])
    storage.set_hard_state(HardState(term=1, vote=1, commit=1))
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
    promotion = Entry(term=1, index=2, kind=CONF_CHANGE, data=change((ChangeKind.ADD_VOTER, 3)).encode())

    def restarted(member: int, appended: list[Entry], state: HardState) -> Member:
        storage = stored(ConfState(voters=(1, 2), learners=(3,)), log=(1,))
        storage.append(appended)
        storage.set_hard_state(state)
        return Member(member, storage=storage, pre_vote=pre_vote)

    # Only n3 knows that its promotion, at index 2, is committed.
    group = Group(
        restarted(2, [promotion, *entries(3, 1)], HardState(term=1, vote=1, commit=1)),
        restarted(3, [promotion], HardState(term=term, vote=1, commit=2)),
    )
    group.settle()

    # n2 rejects n3 for its shorter log, but learns of the promotion from the request. It then asks n3 too, and wins.
    for member in (2, 3, 3, 2):
        group.campaign(member)
    assert group[2].role is LEADER


def test_a_commit_index_from_a_pre_vote_is_not_acknowledged_to_an_earlier_leader():
    """Figure 8 of the paper: entry 2 was committed in term 4, and n5, the leader of term 3, has another one there."""
    member = Member(1, voters=(1, 2, 3, 4, 5), log=(1, 2, 2), term=3, commit=1)
    member.receive(Kind.PRE_VOTE, sender=2, term=5, index=2, log_term=2, commit=2, hint=2)
    assert member.commit == 2
    # A response would tell n5 that this member has its entry 2.
    responses = member.receive(Kind.APP, sender=5, term=3, index=1, log_term=1, entries=entries(2, 3))
    assert not responses


def test_a_vote_request_reports_a_commit_index_while_a_snapshot_is_being_installed():
    """The snapshot at 9 and the entries 10 and 11 are not written yet. n3 is rejected, but has committed entry 10."""
    member = Member(1, voters=(1, 2, 3), log=(1,))

    member.step(
        Kind.SNAP, sender=2, term=1, snapshot=SnapshotMetadata(index=9, term=1, conf=ConfState(voters=(1, 2, 3)))
    )
    member.step(Kind.APP, sender=2, term=1, index=9, log_term=1, entries=entries(10, 1, 1), commit=9)
    member.receive(Kind.VOTE, sender=3, term=2, index=10, log_term=1, commit=10, hint=1)
    assert member.commit == 10


def test_a_leader_takes_no_commit_index_from_a_vote_request():
    """The rejected request claims that entry 1 is committed. A follower would adopt that."""
    member = Member(1, voters=(1, 2, 3), log=(1,)).win_election()
    member.receive(Kind.PRE_VOTE, sender=2, term=9, index=1, log_term=1, commit=1, hint=1)
    assert member.role == LEADER
    assert member.commit == 0


def test_a_stranger_changes_neither_the_commit_index_nor_the_term_with_a_pre_vote():
    """n9 is not a member. Its request is rejected, and its claim that entry 1 is committed is ignored."""
    member = Member(1, voters=(1, 2, 3), log=(1, 1))
    member.receive(Kind.PRE_VOTE, sender=9, term=9, index=1, log_term=1, commit=1, hint=1)
    assert member.term == 1
    assert member.commit == 0


def test_a_vote_request_reports_only_what_is_committed():
    """The log has three entries. The request names the last committed one: index 2, of term 2."""
    member = Member(1, voters=(1, 2), log=(1, 2, 3), commit=2)
    member.process_ready()
    member.node.campaign()
    (request,) = member.process_ready()
    assert request.commit == 2
    assert request.hint == 2


def test_the_commit_index_of_a_different_log_is_not_taken_over():
    member = Member(1, voters=(1, 2, 3), log=(1, 1))
    member.node.campaign()
    member.process_ready()

    # The first three name an entry that this member lacks: index 2 of term 2, or index 3. The last names one that it
    # has, but n4 is not a member.
    member.receive(Kind.VOTE_RESP, sender=2, reject=True, commit=2, log_term=2)
    member.receive(Kind.VOTE_RESP, sender=2, reject=True, commit=3, log_term=1)
    member.receive(Kind.VOTE, sender=2, commit=2, hint=2)
    member.receive(Kind.VOTE, sender=4, commit=2, hint=1)

    assert member.commit == 0


def test_a_snapshot_waits_for_changes_that_are_being_applied():
    storage = stored(ConfState(voters=(1, 2)), log=(1,))
    added = Entry(term=1, index=2, kind=CONF_CHANGE, data=change((ChangeKind.ADD_LEARNER, 3)).encode())
    storage.append([added])
    storage.set_hard_state(HardState(term=1, vote=0, commit=2))
    member = Member(1, storage=storage)
    mark = SnapshotMetadata(index=9, term=1, conf=ConfState(voters=(1, 2, 3)))

    # A snapshot that arrives while the change is being applied is ignored.
    ready = member.take_ready()
    assert added in ready.committed

    member.step(Kind.SNAP, sender=2, term=1, snapshot=mark)
    member.finish_ready(ready)
    assert member.core.tracker.config.to_state() == ConfState(voters=(1, 2), learners=(3,))

    (response,) = of_kind(Kind.APP_RESP, member.receive(Kind.SNAP, sender=2, term=1, snapshot=mark))
    assert response.index == 9
    assert member.core.tracker.config.to_state() == ConfState(voters=(1, 2, 3))
