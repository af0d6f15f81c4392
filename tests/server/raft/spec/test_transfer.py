"""Leadership transfer.

The leader brings the target (`transferee`, 0 for none) up to date, and then tells it to campaign with TIMEOUT_NOW. It
refuses proposals meanwhile, for at most `ELECTION_TICKS`.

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
from coord.server.raft.messages import Kind
from tests.server.raft.spec.group import ELECTION_TICKS, FOLLOWER, LEADER, Group, Member, change


@pytest.mark.parametrize("asked_at", [1, 2, 3])
@pytest.mark.parametrize("lease", [False, True])
def test_leadership_is_transferred_to_an_up_to_date_member(asked_at, lease):
    """Any member can be asked to make n3 the leader. n3 skips the pre-vote, and the others vote although they have a
    leader.
    """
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
    """n3 has missed entry 2. It gets that entry, or a snapshot if it is compacted, and then takes over."""
    group = Group.of(3)
    group.campaign(1)
    group.isolate(3)
    group.propose(member=1)
    if compacted:
        group[1].compact(group[1].commit)

    group.heal()
    group[1].node.transfer_leadership(3)
    group.settle()
    group.tick(member=1)
    assert group[3].role == LEADER
    assert group[3].storage.snapshot().index == (2 if compacted else 0)


@pytest.mark.parametrize("to", [1, 4, 9])
def test_a_transfer_to_the_leader_an_unknown_member_or_a_learner_is_ignored(to):
    """n1 is the leader, n4 a learner, and n9 unknown."""
    group = Group(*(Member(n, voters=(1, 2, 3), learners=(4,)) for n in range(1, 5)))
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
    assert not group.propose(member=1)

    group.tick(member=1, count=ELECTION_TICKS - 1)
    assert group[1].core.transferee == 3
    assert group.propose(member=1) is False

    group.tick(member=1)
    assert group[1].role == LEADER
    assert group[1].core.transferee == 0
    assert group.propose(member=1) is True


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
    assert member.core.transferee == 0, "a transfer to the leader cancels it"
    assert member.node.propose(b"x") is True


def test_a_member_without_configuration_does_not_campaign():
    """n1 is told to campaign, but is not among the voters that it knows."""
    member = Member(1, voters=(2, 3, 4))
    member.receive(Kind.TIMEOUT_NOW, sender=2, term=1)
    assert member.role == FOLLOWER
    assert member.term == 1
