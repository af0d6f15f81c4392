"""The Raft paper, sections 6 and 7: the rules that the tests of leases, snapshots and membership do not cover.

`Member()` is n1 of the voters n1, n2 and n3, without pre-vote and check-quorum. A log is written as the terms of its
entries, and `entries(3, 1, 1)` is two entries of term 1 from index 3 on. A new leader appends an empty entry.
`receive`, `ack` and `tick` give the member an input, write and apply the resulting batches of work (each a `Ready`),
and return the messages that it sends. `step` only gives the input. `take_ready` begins a write, and `finish_ready`
completes it.

A `Group` connects members, and `group[1]` is n1. Its `campaign`, `propose` and `tick` act on one member, and then
deliver messages until none is left, as `settle` does.
"""

from coord.server.raft.configuration import ChangeKind
from coord.server.raft.messages import Kind
from tests.server.raft.spec.group import Group, Member, entries, group_with_leader

ADD = ChangeKind.ADD_VOTER
REMOVE = ChangeKind.REMOVE
LEARN = ChangeKind.ADD_LEARNER


# 6 Membership changes, one at a time as in the thesis: there is no joint consensus


def test_6_new_members_first_receive_the_log_without_a_vote():
    group = Group(*(Member(n, voters=(1, 2)) for n in (1, 2, 3)))
    group.campaign(1)
    group[1].change((LEARN, 3))
    group.settle()
    group.tick(member=1)

    assert group[3].terms == group[1].terms

    # The learner has the log, but does not make a quorum with n1.
    group.isolate(2)
    group.propose(member=1, data=b"needs n2")
    assert group[1].applied_data() == []


# 7 Compaction


def test_7_each_member_makes_snapshots_on_its_own():
    """Only n2 compacts its log, up to index 2. The others keep theirs, and all go on applying entries."""
    group = group_with_leader()
    group.propose(member=1, data=b"x")
    group[2].compact(2)
    group.propose(member=1, data=b"y")
    assert [member.applied_data() for member in group] == [[b"x", b"y"]] * 3
    assert [member.core.log.first_index for member in group] == [1, 3, 1]


def test_7_the_last_entry_in_a_snapshot_still_passes_the_check():
    """An append names the entry before its own. That is entry 3 here, which is compacted, but whose term is kept."""
    member = Member(log=[1, 1, 2], commit=3)
    member.process_ready()
    member.compact(3)
    (response,) = member.receive(Kind.APP, sender=2, term=2, index=3, log_term=2, entries=entries(4, 2))
    assert not response.reject
