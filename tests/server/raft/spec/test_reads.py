"""Read index."""

from __future__ import annotations

import pytest

from coord.server.raft.configuration import ChangeKind
from coord.server.raft.consensus import ReadState
from coord.server.raft.messages import Kind, Message
from tests.server.raft.spec.group import FOLLOWER, LEADER, Group, Member, change, of_kind


def write_and_read(group, rounds=2):
    """Make ten proposals, then a read on each of three members in turn."""
    expected: list[tuple[int, ReadState]] = []
    for turn in range(rounds):
        for reader in (1, 2, 3):
            for _ in range(10):
                group[1].node.propose(b"x")
            group.settle()
            token = b"read %d at %d" % (turn, reader)
            assert group[reader].node.read_index(token)
            group.settle()
            expected.append((reader, ReadState(token, 1 + 10 * (len(expected) + 1))))
    return expected


@pytest.mark.parametrize("learner", [False, True])
def test_reads_at_every_member(learner):
    voters, learners = ((1, 2), (3,)) if learner else ((1, 2, 3), ())
    group = Group(*(Member(n, voters, learners=learners) for n in (1, 2, 3)))
    group.campaign(1)
    expected = write_and_read(group)

    assert [state.index for _, state in expected] == [11, 21, 31, 41, 51, 61]
    for reader in (1, 2, 3):
        assert group[reader].reads == [state for where, state in expected if where == reader]


def test_a_learner_confirms_nothing():
    member = Member(voters=(1, 2), learners=(3,)).win_election()
    member.ack(2)

    member.node.read_index(b"t")
    heartbeats = of_kind(Kind.HEARTBEAT, member.process_ready())
    member.receive(Kind.HEARTBEAT_RESP, sender=3, context=heartbeats[0].context)
    assert member.reads == []

    member.receive(Kind.HEARTBEAT_RESP, sender=2, context=heartbeats[0].context)
    assert member.reads == [ReadState(b"t", 1)]


@pytest.mark.parametrize("voters", [(1, 2, 3), (1,)])
def test_a_new_leader_answers_after_its_first_commit(voters):
    member = Member(voters=voters, log=[1, 1, 1], commit=1)
    member.node.campaign()
    member.finish_ready(member.take_ready())
    if len(voters) > 1:
        member.step(Kind.VOTE_RESP, sender=2)

    assert member.role is LEADER

    assert member.node.read_index(b"early")
    writing = member.take_ready()
    assert member.node.local_read_index() == -1
    assert writing.read_states == []

    member.finish_ready(writing)
    member.process_ready()

    # The first entry of the term, at index 4, is committed.
    if len(voters) > 1:
        heartbeats = of_kind(Kind.HEARTBEAT, member.ack(2))
        assert {m.to for m in heartbeats} == {2, 3}
        member.receive(Kind.HEARTBEAT_RESP, sender=2, context=heartbeats[0].context)

    assert member.reads == [ReadState(b"early", 4)]
    assert member.node.local_read_index() == (4 if len(voters) == 1 else -1)


def test_no_answered_read_is_kept():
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
    member = Member().win_election()
    member.ack(2)

    for number in range(5):
        member.node.read_index(b"%d" % number)
    heartbeats = of_kind(Kind.HEARTBEAT, member.process_ready())
    assert len(heartbeats) == 2

    member.receive(Kind.HEARTBEAT_RESP, sender=3, context=heartbeats[0].context)
    assert [state.token for state in member.reads] == [b"0", b"1", b"2", b"3", b"4"]


def test_a_response_confirms_all_earlier_rounds():
    member = Member().win_election()
    member.ack(2)

    contexts = []
    for number in range(3):
        member.node.read_index(b"%d" % number)
        contexts.append(of_kind(Kind.HEARTBEAT, member.process_ready())[0].context)
    member.receive(Kind.HEARTBEAT_RESP, sender=2, context=contexts[1])

    assert [state.token for state in member.reads] == [b"0", b"1"]
    assert {m.context for m in of_kind(Kind.HEARTBEAT, member.tick())} == {contexts[2]}, (
        "asked again with each heartbeat"
    )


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
    group.propose(2, b"newer")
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
    """It may predate a restart of the member."""
    member = Member().win_election()
    member.ack(2)
    member.node.read_index(b"t")
    member.process_ready()
    member.receive(Kind.HEARTBEAT_RESP, sender=2, context=(7).to_bytes(8, "little"))
    assert member.reads == []


def test_a_delayed_response_does_not_override_a_later_one():
    """A delayed response to an early round does not override a later one. Two of four other members are needed."""
    member = Member(voters=range(1, 6)).win_election()
    for peer in (2, 3):
        member.ack(peer)

    contexts = []
    for token in (b"1", b"2"):
        member.node.read_index(token)
        contexts.append(of_kind(Kind.HEARTBEAT, member.process_ready())[0].context)

    member.receive(Kind.HEARTBEAT_RESP, sender=2, context=contexts[1])
    member.receive(Kind.HEARTBEAT_RESP, sender=2, context=contexts[0])
    member.receive(Kind.HEARTBEAT_RESP, sender=3, context=contexts[1])
    assert [state.token for state in member.reads] == [b"1", b"2"]


def test_rounds_are_numbered_across_terms():
    group = Group.of(3)

    contexts = set()
    for leader in (1, 2, 1):
        group.campaign(leader)
        group[leader].node.read_index(b"same")
        group.settle()
        contexts |= {(m.sender, m.context) for m in group.sent if m.kind is Kind.HEARTBEAT and m.context}

    assert len(contexts) == 3


def test_a_former_leader_forwards_reads():
    member = Member(1).follow(leader=2, term=2)
    (passed,) = member.receive(Kind.READ_INDEX, sender=3, term=0, context=b"t")
    assert passed.kind == Kind.READ_INDEX
    assert passed.to == 2
    assert passed.sender == 3
    assert passed.term == 0
    assert passed.context == b"t"


def test_the_response_goes_to_the_reader():
    member = Member().win_election()
    member.ack(2)

    member.node.step(Message(Kind.READ_INDEX, 1, 3, context=b"t"))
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
    member = Member(voters=(1, 2)).win_election()
    member.ack(2)
    member.node.read_index(b"t")
    member.process_ready()

    member.node.apply_conf_change(change((ChangeKind.REMOVE, 2)))
    member.process_ready()
    assert member.reads == [ReadState(b"t", 1)]
