"""Changes of the membership, and the arithmetic of quorums.

`member.change((ADD, 4))` proposes n4 as a voter, and `LEARN` adds a learner, which does not vote. `apply_conf_change`
applies a change directly, as if it were committed. `kinds` lists the kinds of the entries in a log.

`Member()` is n1 of the voters n1, n2 and n3, without pre-vote and check-quorum. A log is written as the terms of its
entries, and `entries(3, 1, 1)` is two entries of term 1 from index 3 on. A new leader appends an empty entry.
`receive`, `ack` and `tick` give the member an input, write and apply the resulting batches of work (each a `Ready`),
and return the messages that it sends. `step` only gives the input. `take_ready` begins a write, and `finish_ready`
completes it.

A `Group` connects members, and `group[1]` is n1. Its `campaign`, `propose` and `tick` act on one member, and then
deliver messages until none is left, as `settle` does.
"""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coord.server.raft.configuration import ChangeKind, ConfChange, Config
from coord.server.raft.consensus import CONF_CHANGE, NORMAL, ConfState
from coord.server.raft.log import ChangeRefused
from coord.server.raft.messages import Kind
from coord.server.raft.progress import ProgressState
from coord.server.raft.quorum import VoteResult, quorum_index, vote_result
from tests.server.raft.spec.group import ELECTION_TICKS, FOLLOWER, LEADER, Group, Member, change, of_kind

ADD = ChangeKind.ADD_VOTER
REMOVE = ChangeKind.REMOVE
UPDATE = ChangeKind.UPDATE
LEARN = ChangeKind.ADD_LEARNER


def kinds(member):
    return [entry.kind for entry in member.log()]


def settled(size, voters=None, **settings):
    """Return a group of `size` members with these `voters`. n1 leads and has committed an entry."""
    ids = tuple(range(1, (voters or size) + 1))
    group = Group(*(Member(member, ids, **settings) for member in range(1, size + 1)))
    group.campaign(1)
    return group


def test_one_change_at_a_time():
    member = Member().win_election()
    member.ack(sender=2)
    proposed = member.change((ADD, 4))
    assert proposed
    assert kinds(member) == [NORMAL, CONF_CHANGE]
    assert member.core.pending_change == 2

    # A second change is replaced by an empty entry while the first is pending.
    proposed = member.change((ADD, 5))
    assert proposed
    assert kinds(member) == [NORMAL, CONF_CHANGE, NORMAL]
    assert member.log()[2].data == b""
    assert member.core.pending_change == 2

    # Once the first is applied, the next is accepted.
    member.process_ready()
    member.ack(sender=2)
    proposed = member.change((ADD, 5))
    assert proposed
    assert kinds(member)[3] == CONF_CHANGE


def test_a_new_leader_applies_everything_first():
    """A change may be among the two inherited entries. Until they are applied, a new one becomes an empty entry."""
    member = Member(log=[1, 1], commit=0).win_election()
    assert member.core.pending_change == 2
    proposed = member.change((ADD, 4))
    assert proposed
    assert kinds(member)[3] == NORMAL

    member.process_ready()
    member.ack(sender=2)
    proposed = member.change((ADD, 4))
    assert proposed
    assert kinds(member)[4] == CONF_CHANGE


@pytest.mark.parametrize(
    ("voters", "learners", "one", "expected"),
    [
        ((1,), (), (ADD, 2), ConfState(voters=(1, 2))),
        ((1, 2), (), (REMOVE, 2), ConfState(voters=(1,))),
        ((1,), (), (REMOVE, 1), None),
        ((1,), (), (LEARN, 2), ConfState(voters=(1,), learners=(2,))),
        ((1,), (2,), (ADD, 2), ConfState(voters=(1, 2))),
        ((1, 2), (), (LEARN, 2), ConfState(voters=(1,), learners=(2,))),
        ((1,), (), (LEARN, 1), None),
        ((1,), (2,), (REMOVE, 2), ConfState(voters=(1,))),
        ((1,), (2,), (LEARN, 2), ConfState(voters=(1,), learners=(2,))),
        ((1,), (), (UPDATE, 1), ConfState(voters=(1,))),
        ((1,), (), (REMOVE, 9), ConfState(voters=(1,))),
        ((1,), (), (ADD, 0), None),
        ((), (), (ADD, 1), ConfState(voters=(1,))),
    ],
)
def test_a_change_updates_voters_and_learners(voters, learners, one, expected):
    """The change `one` is applied to these voters and learners. None means that it is refused."""
    member = Member(voters=voters, learners=learners)
    if expected is None:
        with pytest.raises(ChangeRefused):
            member.node.apply_conf_change(change(one))
    else:
        assert member.node.apply_conf_change(change(one)) == expected
        assert sorted(member.core.tracker.progress) == sorted(expected.voters + expected.learners)


def test_a_new_member_counts_as_active():
    """With `check_quorum`, a leader steps down if no majority has responded within an election timeout."""
    member = Member(voters=(1,), check_quorum=True).win_election()
    member.node.apply_conf_change(change((ADD, 2)))

    # The new member passes the first check of the quorum without having responded.
    for _ in range(2 * ELECTION_TICKS):
        if member.core.election_elapsed == ELECTION_TICKS - 1:
            break
        member.tick()
    member.tick()

    assert member.role is LEADER
    member.tick(ELECTION_TICKS)
    assert member.role is FOLLOWER, "the leader must step down if the new member never responds"


def test_a_smaller_quorum_commits_pending_entries():
    # Only the leader has entry 2, which is enough once it is the only voter.
    member = Member(voters=(1, 2, 3)).win_election()
    member.ack(sender=2)
    member.propose(b"waits")
    assert member.commit == 1

    member.node.apply_conf_change(change((REMOVE, 3)))
    assert member.commit == 1, "two of two are needed"

    member.node.apply_conf_change(change((REMOVE, 2)))
    assert member.commit == 2

    # With four voters, two acknowledgements are enough once one voter is removed.
    of_four = Member(voters=(1, 2, 3, 4)).win_election()
    for peer in (2, 3):
        of_four.ack(peer)
    of_four.propose(b"waits")
    of_four.ack(sender=2)

    assert of_four.commit == 1
    of_four.node.apply_conf_change(change((REMOVE, 4)))
    assert of_four.commit == 2

    commit_sent_to = {m.to: m.commit for m in of_kind(Kind.APP, of_four.process_ready())}
    assert commit_sent_to[2] == 2


def test_a_change_is_idempotent():
    member = Member().win_election()
    for _ in range(2):
        assert member.node.apply_conf_change(change((ADD, 4))) == ConfState(voters=(1, 2, 3, 4))


@pytest.mark.parametrize("steps_down", [False, True])
def test_a_removed_leader_steps_down_or_stops_counting_itself(steps_down):
    """n1 proposes its own removal (entry 2), and then "bar" (entry 3). n2's acknowledgement commits the removal.

    If n1 stays the leader, it sends heartbeats and refuses proposals, and "bar" needs both n2 and n3.
    """
    member = Member(step_down_on_removal=steps_down).win_election()
    member.ack(sender=2)

    member.change((REMOVE, 1))
    member.node.propose(b"bar")
    member.process_ready()
    member.ack(sender=2, index=2)
    assert member.core.tracker.config.to_state() == ConfState(voters=(2, 3))

    if steps_down:
        assert member.role == FOLLOWER
        assert member.node.leader == 0
        return

    assert {m.to for m in of_kind(Kind.HEARTBEAT, member.tick())} == {2, 3}
    assert not member.node.propose(b"dropped")

    member.ack(sender=2, index=3)
    assert member.applied_data() == [], "a removed leader must not count itself in the quorum"

    member.ack(sender=3, index=3)
    assert member.applied_data() == [b"bar"]


def test_a_new_voter_catches_up_with_a_snapshot():
    group = settled(2, voters=1)

    # n1 adds n2, and compacts the entries that n2 would need.
    group[1].propose()
    group[1].change((ADD, 2))
    group[1].process_ready()
    group[1].storage.create_snapshot(3, ConfState(voters=(1, 2)))
    group[1].storage.compact(2)

    # n2 starts with nothing. It rejects the first append, and is sent the snapshot.
    new = Member(2, voters=())
    group.members[2] = new
    group.tick(member=1)
    messages = [m.kind for m in group.sent if 2 in (m.to, m.sender)]
    assert Kind.SNAP in messages
    assert any(m.reject for m in group.sent if m.kind is Kind.APP_RESP)

    group.tick(member=1)
    assert new.commit == group[1].commit
    assert new.core.tracker.config.to_state() == ConfState(voters=(1, 2))
    assert group[1].progress(2).state is ProgressState.REPLICATE


def test_without_validation_changes_may_overlap():
    member = Member(validate_changes=False).win_election()
    for voter in (4, 5):
        member.change((ADD, voter))
    assert kinds(member) == [NORMAL, CONF_CHANGE, CONF_CHANGE]


def test_a_refused_change_has_no_effect():
    """The state machine may reject a committed change. The next one is accepted as usual."""
    member = Member().win_election()
    member.ack(sender=2)

    member.applies_changes = False
    member.change((REMOVE, 3))
    member.process_ready()
    member.ack(sender=2)

    assert member.core.tracker.config.to_state() == ConfState(voters=(1, 2, 3))
    proposed = member.change((ADD, 4))
    assert proposed
    assert kinds(member) == [NORMAL, CONF_CHANGE, CONF_CHANGE]


def test_an_invalid_change_is_dropped():
    """The data cannot be decoded as a change, so the log keeps only the leader's empty entry."""
    member = Member().win_election()
    assert not member.node.propose(b"\x09nonsense", CONF_CHANGE)
    assert kinds(member) == [NORMAL]


# Properties

IDS = st.integers(1, 6)


def test_a_learner_cannot_be_a_voter():
    with pytest.raises(ChangeRefused):
        Config.from_state(ConfState(voters=(1,), learners=(1,)))


def brute_quorum_index(voters, values):
    """Return the largest value that a majority has reached, by trying all values."""
    candidates = {0, *(values.get(voter, 0) for voter in voters)}
    return max(value for value in candidates if sum(values.get(v, 0) >= value for v in voters) > len(voters) / 2)


VALUES = st.dictionaries(IDS, st.integers(0, 9))


@given(st.frozensets(IDS, min_size=1), VALUES)
def test_quorum_index(voters, values):
    """`values` is the last index that each member has. The result is the highest that a majority of the voters has."""
    assert quorum_index(voters, values) == brute_quorum_index(voters, values)


def brute_vote_result(voters, votes):
    """Return the result by trying every possible vote from the voters that have not voted."""
    open_votes = [voter for voter in voters if voter not in votes]
    results = set()
    for responses in itertools.product((True, False), repeat=len(open_votes)):
        final = votes | dict(zip(open_votes, responses, strict=True))
        results.add(sum(final[voter] for voter in voters) > len(voters) / 2)
    if len(results) > 1:
        return VoteResult.PENDING
    return VoteResult.WON if results == {True} else VoteResult.LOST


@given(st.frozensets(IDS, min_size=1), st.dictionaries(IDS, st.booleans()))
def test_vote_results(voters, votes):
    """An election is won or lost only if the missing votes cannot change that. `brute_vote_result` tries them all."""
    assert vote_result(voters, votes) is brute_vote_result(voters, votes)


@given(st.binary(max_size=40))
def test_invalid_changes_are_refused(data):
    """Any bytes either are refused, or decode to a change that encodes to the same bytes."""
    try:
        assert ConfChange.decode(data).encode() == data
    except ChangeRefused:
        return
