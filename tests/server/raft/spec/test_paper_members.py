"""The Raft paper, sections 6 and 7: the rules that the tests of leases, snapshots and membership do not cover."""

from __future__ import annotations

from coord.server.raft.configuration import ChangeKind
from coord.server.raft.messages import Kind
from tests.server.raft.spec.group import Group, Member, entries, group_with_leader

ADD = ChangeKind.ADD_VOTER
REMOVE = ChangeKind.REMOVE
LEARN = ChangeKind.ADD_LEARNER


# 6 Membership changes, one at a time as in the thesis: there is no joint consensus


def test_6_new_members_first_receive_the_log_without_a_vote():
    group = Group(*(Member(n, (1, 2)) for n in (1, 2, 3)))
    group.campaign(1)
    group[1].change((LEARN, 3))
    group.settle()
    group.tick(1)

    assert group[3].terms == group[1].terms

    # The learner has the log, but does not make a quorum with n1.
    group.isolate(2)
    group.propose(1, b"needs n2")
    assert group[1].applied_data() == []


# 7 Compaction


def test_7_each_member_makes_snapshots_on_its_own():
    group = group_with_leader()
    group.propose(1, b"x")
    group[2].compact(2)
    group.propose(1, b"y")
    assert [member.applied_data() for member in group] == [[b"x", b"y"]] * 3
    assert [member.core.log.first_index for member in group] == [1, 3, 1]


def test_7_the_last_entry_in_a_snapshot_still_passes_the_check():
    member = Member(log=[1, 1, 2], commit=3)
    member.process_ready()
    member.compact(3)
    (response,) = member.receive(Kind.APP, sender=2, term=2, index=3, log_term=2, entries=entries(4, 2))
    assert not response.reject
