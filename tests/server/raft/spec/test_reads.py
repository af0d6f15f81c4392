"""Linearizable reads (read index).

`read_index(token)` starts a read, which the token identifies. The leader confirms with a round of heartbeats that it
still leads; their `context` is the number of the round. The result then appears in the reader's `reads`, as the token
and the index that must be applied before reading.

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
from coord.server.raft.consensus import ReadState
from coord.server.raft.messages import Kind, Message
from tests.server.raft.spec.group import FOLLOWER, LEADER, Group, Member, change, of_kind


def start_round(leader: Member, token: bytes) -> bytes:
    """Start a read, and return the context of the heartbeats that are sent for it."""
    leader.node.read_index(token)
    return of_kind(Kind.HEARTBEAT, leader.process_ready())[0].context


def write_and_read(group, rounds=2):
    """Make ten proposals, then a read on each of three members in turn."""
    expected: list[tuple[int, ReadState]] = []
    for turn in range(rounds):
        for reader in (1, 2, 3):
            for _ in range(10):
                group[1].node.propose(b"x")
            group.settle()
            token = b"read %d at %d" % (turn, reader)
            accepted = group[reader].node.read_index(token)
            assert accepted
            group.settle()
            expected.append((reader, ReadState(token, index=1 + 10 * (len(expected) + 1))))
    return expected


@pytest.mark.parametrize("learner", [False, True])
def test_reads_at_every_member(learner):
    """Ten entries are committed before each of six reads, after the leader's first. n3 is a voter or a learner."""
    voters, learners = ((1, 2), (3,)) if learner else ((1, 2, 3), ())
    group = Group(*(Member(n, voters, learners=learners) for n in (1, 2, 3)))
    group.campaign(1)
    expected = write_and_read(group)

    assert [state.index for _, state in expected] == [11, 21, 31, 41, 51, 61]
    for reader in (1, 2, 3):
        assert group[reader].reads == [state for where, state in expected if where == reader]


def test_a_learner_confirms_nothing():
    """The response of the learner n3 does not complete the read. That of the voter n2 does."""
    member = Member(voters=(1, 2), learners=(3,)).win_election()
    member.ack(sender=2)

    member.node.read_index(b"t")
    heartbeats = of_kind(Kind.HEARTBEAT, member.process_ready())
    member.receive(Kind.HEARTBEAT_RESP, sender=3, context=heartbeats[0].context)
    assert member.reads == []

    member.receive(Kind.HEARTBEAT_RESP, sender=2, context=heartbeats[0].context)
    assert member.reads == [ReadState(b"t", index=1)]


@pytest.mark.parametrize("voters", [(1, 2, 3), (1,)])
def test_a_new_leader_answers_after_its_first_commit(voters):
    """A new leader knows the commit index only once it has committed an entry of its own term.

    `local_read_index` is the index for a read that needs no heartbeats, or -1. Only a sole voter has one.
    """
    member = Member(voters=voters, log=[1, 1, 1], commit=1)
    member.node.campaign()
    member.finish_ready(member.take_ready())
    if len(voters) > 1:
        member.step(Kind.VOTE_RESP, sender=2)

    assert member.role is LEADER

    accepted = member.node.read_index(b"early")
    assert accepted
    writing = member.take_ready()
    assert member.node.local_read_index() == -1
    assert writing.read_states == []

    member.finish_ready(writing)
    member.process_ready()

    # The first entry of the term, at index 4, is committed.
    if len(voters) > 1:
        heartbeats = of_kind(Kind.HEARTBEAT, member.ack(sender=2))
        assert {m.to for m in heartbeats} == {2, 3}
        member.receive(Kind.HEARTBEAT_RESP, sender=2, context=heartbeats[0].context)

    assert member.reads == [ReadState(b"early", index=4)]
    assert member.node.local_read_index() == (4 if len(voters) == 1 else -1)


def test_no_answered_read_is_kept():
    """After five reads, the leader has no round or request left in memory."""
    group = Group.of(3)
    group.campaign(1)

    for number in range(5):
        group[1].node.read_index(b"%d" % number)
        group.settle()
    reads = group[1].core.reads

    assert len(reads.rounds) == 0
    assert reads.queued == []
    assert reads.context == b""
    assert len(group[1].reads) == 5


def test_simultaneous_reads_share_a_round():
    """Five reads cause one heartbeat to each follower, and one response confirms them all."""
    member = Member().win_election()
    member.ack(sender=2)

    for number in range(5):
        member.node.read_index(b"%d" % number)
    heartbeats = of_kind(Kind.HEARTBEAT, member.process_ready())
    assert len(heartbeats) == 2

    member.receive(Kind.HEARTBEAT_RESP, sender=3, context=heartbeats[0].context)
    assert [state.token for state in member.reads] == [b"0", b"1", b"2", b"3", b"4"]


def test_a_response_confirms_all_earlier_rounds():
    """Three reads have a round each. A response to the second confirms the first too, but not the third."""
    member = Member().win_election()
    member.ack(sender=2)

    _, second_round, third_round = [start_round(member, token) for token in (b"0", b"1", b"2")]
    member.receive(Kind.HEARTBEAT_RESP, sender=2, context=second_round)

    assert [state.token for state in member.reads] == [b"0", b"1"]

    # The next heartbeats ask for the third round again.
    heartbeats = of_kind(Kind.HEARTBEAT, member.tick())
    assert {m.context for m in heartbeats} == {third_round}


def test_a_response_to_an_earlier_round_confirms_no_later_read():
    """While n1 was paused, n2 became leader and committed more. A read that reuses a token must not be served."""
    group = Group.of(3)
    group.campaign(1)

    # The responses that would confirm the first read are delayed.
    group[1].node.read_index(b"same")
    group.should_drop = lambda m: m.kind is Kind.HEARTBEAT_RESP
    group.settle()
    late = [m for m in group.sent if m.kind is Kind.HEARTBEAT_RESP and m.context]

    assert len(late) == 2

    group.heal()
    group.isolate(1)
    group.campaign(2)
    group.propose(member=2, data=b"newer")
    assert group[2].commit > group[1].commit
    asked_at = group[1].commit

    group[1].node.read_index(b"same")
    group.settle()

    # The delayed responses arrive.
    for message in late:
        group[1].node.step(message)
    group.settle()
    assert group[1].reads == [ReadState(b"same", asked_at)], "only the first read may be confirmed"


def test_an_unknown_round_number_confirms_nothing():
    """The response names round 7, which this leader has not begun. It may predate a restart of the member."""
    member = Member().win_election()
    member.ack(sender=2)
    member.node.read_index(b"t")
    member.process_ready()
    member.receive(Kind.HEARTBEAT_RESP, sender=2, context=(7).to_bytes(8, "little"))
    assert member.reads == []


def test_a_delayed_response_does_not_override_a_later_one():
    """With five voters, two responses are needed. n2 answers round 2 before round 1, and must still count."""
    member = Member(voters=range(1, 6)).win_election()
    for peer in (2, 3):
        member.ack(peer)

    first_round = start_round(member, b"1")
    second_round = start_round(member, b"2")

    member.receive(Kind.HEARTBEAT_RESP, sender=2, context=second_round)
    member.receive(Kind.HEARTBEAT_RESP, sender=2, context=first_round)
    member.receive(Kind.HEARTBEAT_RESP, sender=3, context=second_round)
    assert [state.token for state in member.reads] == [b"1", b"2"]


def test_rounds_are_numbered_across_terms():
    """n1 leads twice, with the same token. Its two rounds must differ, or a late response could confirm the second."""
    group = Group.of(3)

    contexts = set()
    for leader in (1, 2, 1):
        group.campaign(leader)
        group[leader].node.read_index(b"same")
        group.settle()
        contexts |= {(m.sender, m.context) for m in group.sent if m.kind is Kind.HEARTBEAT and m.context}

    assert len(contexts) == 3


def test_a_former_leader_forwards_reads():
    """n3 sends its read to n1, which follows n2. It is passed on with n3 as the sender, and without a term."""
    member = Member(1).follow(leader=2, term=2)
    (passed,) = member.receive(Kind.READ_INDEX, sender=3, term=0, context=b"t")
    assert passed.kind == Kind.READ_INDEX
    assert passed.to == 2
    assert passed.sender == 3
    assert passed.term == 0
    assert passed.context == b"t"


def test_the_response_goes_to_the_reader():
    """n3 has forwarded a read to the leader, and gets the index once n2 has confirmed it."""
    member = Member().win_election()
    member.ack(sender=2)

    member.node.step(Message(Kind.READ_INDEX, to=1, sender=3, context=b"t"))
    context = of_kind(Kind.HEARTBEAT, member.process_ready())[0].context
    (response,) = of_kind(Kind.READ_INDEX_RESP, member.receive(Kind.HEARTBEAT_RESP, sender=2, context=context))

    assert response.to == 3
    assert response.index == 1
    assert response.context == b"t"


def test_without_a_leader_a_read_is_dropped():
    member = Member()
    assert member.node.read_index(b"t") is False
    assert member.role == FOLLOWER
    assert member.process_ready() == []


def test_a_pending_read_is_answered_when_no_other_voter_is_left():
    """The read waits for n2, which is then removed. The leader alone is now a majority."""
    member = Member(voters=(1, 2)).win_election()
    member.ack(sender=2)
    member.node.read_index(b"t")
    member.process_ready()

    member.node.apply_conf_change(change((ChangeKind.REMOVE, 2)))
    member.process_ready()
    assert member.reads == [ReadState(b"t", index=1)]
