"""Leadership transfer."""

from __future__ import annotations

import pytest

from coord.server.raft.configuration import ChangeKind
from coord.server.raft.messages import Kind
from tests.server.raft.spec.group import ELECTION_TICKS, FOLLOWER, LEADER, Group, Member, change


@pytest.mark.parametrize("asked_at", [1, 2, 3])
@pytest.mark.parametrize("lease", [False, True])
def test_leadership_is_transferred_to_an_up_to_date_member(asked_at, lease):
    group = Group.of(3, check_quorum=lease, pre_vote=lease)
    group.campaign(1)

    group[asked_at].node.transfer_leadership(3)
    group.settle()
    assert group[3].role == LEADER
    assert group[1].role == FOLLOWER
    assert group[1].node.leader == 3
    assert Kind.PRE_VOTE not in [m.kind for m in group.sent if m.sender == 3]


@pytest.mark.parametrize("compacted", [False, True])
def test_a_slow_member_catches_up_before_the_transfer(compacted):
    group = Group.of(3)
    group.campaign(1)
    group.isolate(3)
    group.propose(1)
    if compacted:
        group[1].compact(group[1].commit)

    group.heal()
    group[1].node.transfer_leadership(3)
    group.settle()
    group.tick(1)
    assert group[3].role == LEADER
    assert group[3].storage.snapshot().index == (2 if compacted else 0)


@pytest.mark.parametrize("to", [1, 4, 9])
def test_a_transfer_to_the_leader_an_unknown_member_or_a_learner_is_ignored(to):
    group = Group(*(Member(n, (1, 2, 3), learners=(4,)) for n in range(1, 5)))
    group.campaign(1)
    group[1].node.transfer_leadership(to)
    group.settle()
    assert group[1].role == LEADER
    assert group[1].core.transferee == 0


def test_a_transfer_to_a_failed_member_times_out():
    group = Group.of(3)
    group.campaign(1)
    group.isolate(3)

    group[1].node.transfer_leadership(3)
    assert not group.propose(1)

    group.tick(1, count=ELECTION_TICKS - 1)
    assert group[1].core.transferee == 3
    assert group.propose(1) is False

    group.tick(1)
    assert group[1].role == LEADER
    assert group[1].core.transferee == 0
    assert group.propose(1) is True


def test_another_election_ends_a_transfer():
    group = Group.of(3)
    group.campaign(1)
    group.isolate(3)

    group[1].node.transfer_leadership(3)
    group.campaign(2)
    assert group[1].role == FOLLOWER
    assert group[1].term == 2
    assert group[1].core.transferee == 0


@pytest.mark.parametrize("kind", [ChangeKind.REMOVE, ChangeKind.ADD_LEARNER])
def test_a_transfer_ends_if_its_target_is_removed_or_demoted(kind):
    member = Member().win_election()
    member.node.transfer_leadership(3)
    member.node.apply_conf_change(change((kind, 3)))
    assert member.core.transferee == 0
    assert member.node.propose(b"x") is True


def test_a_second_transfer_replaces_the_first_unless_it_has_the_same_target():
    member = Member().win_election()
    member.node.transfer_leadership(3)
    member.tick(ELECTION_TICKS - 1)
    member.node.transfer_leadership(3)
    assert member.core.election_elapsed == ELECTION_TICKS - 1, "a repeated request must not extend the transfer"

    member.node.transfer_leadership(2)
    assert member.core.transferee == 2
    assert member.core.election_elapsed == 0

    member.node.transfer_leadership(1)
    assert (member.core.transferee, member.node.propose(b"x")) == (0, True), "a transfer to the leader cancels it"


def test_a_member_without_configuration_does_not_campaign():
    member = Member(1, voters=(2, 3, 4))
    member.receive(Kind.TIMEOUT_NOW, sender=2, term=1)
    assert member.role == FOLLOWER
    assert member.term == 1
