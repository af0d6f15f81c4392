"""Flow control: the limits on unacknowledged appends (the window), on unapplied proposals, and on batches.

`replicating_leader()` is n1 of two members. n2 has acknowledged entry 1, so the first proposal gets index 2.

`Member()` is n1 of the voters n1, n2 and n3, without pre-vote and check-quorum. A log is written as the terms of its
entries, and `entries(3, 1, 1)` is two entries of term 1 from index 3 on. A new leader appends an empty entry.
`receive`, `ack` and `tick` give the member an input, write and apply the resulting batches of work (each a `Ready`),
and return the messages that it sends. `step` only gives the input. `take_ready` begins a write, and `finish_ready`
completes it.

`progress(2)` is what a leader knows of n2: its log matches up to `match`, and `next` is the entry to send. In the state
PROBE the leader sends one append (APP) at a time to find where the logs match. In REPLICATE it does not wait for
responses.
"""

import pytest

from coord.server.raft.messages import Kind
from coord.server.raft.progress import Inflights, ProgressState
from tests.server.raft.spec.group import LEADER, Group, Member, of_kind


def replicating_leader(**settings):
    """Return n1 as the leader of n2, whose log is known to match."""
    member = Member(voters=(1, 2), **settings).win_election()
    member.ack(sender=2)
    assert member.progress(2).state is ProgressState.REPLICATE
    return member


@pytest.mark.parametrize("answer", [Kind.APP_RESP, Kind.HEARTBEAT_RESP])
def test_a_probed_peer_gets_one_message_at_a_time(answer):
    """Of nine proposals, only the first is sent. An acknowledgement releases the other eight.

    A heartbeat response acknowledges nothing, so all nine are sent.
    """
    member = replicating_leader()
    member.node.report_unreachable(2)

    sent = [of_kind(Kind.APP, member.propose()) for _ in range(9)]
    assert [len(messages) for messages in sent] == [1] + [0] * 8
    assert len(sent[0][0].entries) == 1

    got = of_kind(Kind.APP, member.receive(answer, sender=2, index=2))
    assert [len(message.entries) for message in got] == [8 if answer is Kind.APP_RESP else 9]


def test_a_full_window_blocks_replication():
    member = replicating_leader(max_inflight_messages=256)
    appends_per_proposal = [len(of_kind(Kind.APP, member.propose())) for _ in range(257)]

    assert appends_per_proposal == [1] * 256 + [0]
    assert member.progress(2).blocked


def test_a_response_frees_the_window():
    """The window holds entries 2 to 5, and six more wait. Acknowledging entry 3 frees two of its four places."""
    member = replicating_leader(max_inflight_messages=4)
    for _ in range(10):
        member.propose()

    sent = of_kind(Kind.APP, member.ack(sender=2, index=3))
    assert [len(m.entries) for m in sent if m.entries] == [6], "pending entries must be sent in one message"
    assert len(member.progress(2).inflights) == 3
    assert of_kind(Kind.APP, member.ack(sender=2, index=2)) == [], "an old answer frees nothing"
    assert len(member.progress(2).inflights) == 3


def test_a_heartbeat_response_lets_one_message_through_a_full_window():
    """Acknowledgements may be lost, so each heartbeat response causes one empty append. The window stays full."""
    member = replicating_leader(max_inflight_messages=2)
    for _ in range(3):
        member.propose()
    for _ in range(3):
        (probe,) = of_kind(Kind.APP, member.receive(Kind.HEARTBEAT_RESP, sender=2))
        assert probe.entries == []
        assert member.progress(2).blocked is True
        assert of_kind(Kind.APP, member.propose()) == []


def test_the_window_limits_both_messages_and_bytes():
    """A message holds two entries of 1000 bytes, or one of 5000. The window is full at three messages or 9000 bytes."""
    member = Member(voters=(1, 2), max_inflight_messages=3, max_message_size=2048, max_inflight_size=9000)
    member.node.campaign()
    member.process_ready()
    member.step(Kind.VOTE_RESP, sender=2)
    sent = [len(m.entries) for m in of_kind(Kind.APP, member.propose(b"x" * 1000))]

    assert sent == [2], "the empty entry of the term and the first proposal"

    # n2 is still being probed, so nothing more is sent. Entries 12 to 17 are large.
    for number in range(1, 22):
        assert of_kind(Kind.APP, member.propose(b"x" * (5000 if 10 <= number <= 15 else 1000))) == []

    # Acknowledge each window, and record how many entries its messages have.
    batches = []
    last = 2
    while last < 23:
        window = [m.entries for m in of_kind(Kind.APP, member.ack(sender=2, index=last)) if m.entries]
        batches.append([len(batch) for batch in window])
        last = window[-1][-1].index

    assert batches == [[2, 2, 2], [2, 1, 1], [1, 1], [1, 1], [1, 2, 2], [2]]


def test_unapplied_proposals_are_limited():
    """The limit has room for 1024 proposals of 8 bytes, and is freed when they are applied."""
    member = replicating_leader(max_uncommitted_size=1024 * 8)
    accepted = [member.node.propose(b"12345678") for _ in range(1025)]
    assert accepted == [True] * 1024 + [False]
    assert member.node.propose(b""), "an empty entry is never refused"

    member.process_ready()
    member.ack(sender=2)
    assert member.core.uncommitted_size == 0

    # A proposal above the limit is accepted if no other is pending.
    accepted = [member.node.propose(b"x" * 9000) for _ in range(2)]
    assert accepted == [True, False]

    member.process_ready()
    member.ack(sender=2)
    assert member.core.uncommitted_size == 0


def test_the_limit_holds_during_a_partition():
    """While n2 does not respond, 16 proposals of 4 bytes fit. They count until they are applied."""
    member = replicating_leader(max_uncommitted_size=16 * 4)
    accepted = sum(member.node.propose(b"1234") for _ in range(1024))
    assert accepted == 16

    member.process_ready()
    assert member.core.uncommitted_size == 64

    member.step(Kind.APP_RESP, sender=2, index=17)
    handed_out = member.take_ready()
    assert len(handed_out.committed) == 16
    assert member.core.uncommitted_size == 64, "committed is not applied"

    member.finish_ready(handed_out)
    assert member.core.uncommitted_size == 0


def test_inflights_count_messages_and_bytes():
    window = Inflights(max_messages=4, max_size=100)
    for index in range(1, 4):
        window.add(index=index, size=10)
    assert len(window) == 3
    assert window.size == 30
    assert window.full is False

    window.free_to(2)
    assert len(window) == 1
    assert window.size == 10

    window.free_to(2)
    assert len(window) == 1
    assert window.size == 10

    for index in range(4, 7):
        window.add(index=index, size=10)
    assert window.full, "the limit of four messages is reached"

    window.free_to(5)
    window.add(index=7, size=90)
    assert (len(window), window.full) == (2, True), "the limit of 100 bytes is reached"

    window.reset()
    assert len(window) == 0
    assert window.size == 0
    assert window.full is False

    # Without a limit on bytes, only messages count.
    unlimited = Inflights(max_messages=1)
    unlimited.add(index=1, size=1 << 40)
    unlimited.free_to(1)
    assert not unlimited.full


def test_a_full_window_and_a_peer_that_needs_compacted_entries():
    """Entries 2 and 3 fill the window, and are compacted. n2 turns out to have only entry 1, so it gets a snapshot."""
    member = replicating_leader(max_inflight_messages=2)
    for _ in range(6):
        member.propose()

    member.core.log.commit_to(7)
    member.process_ready()
    member.compact(3)
    assert member.progress(2).blocked

    (probe,) = of_kind(Kind.APP, member.receive(Kind.HEARTBEAT_RESP, sender=2))
    (snapshot,) = member.receive(Kind.APP_RESP, sender=2, reject=True, index=probe.index, hint=1, log_term=1)
    assert snapshot.kind == Kind.SNAP
    assert snapshot.snapshot == member.storage.snapshot()
    assert len(member.progress(2).inflights) == 0


def test_committed_entries_are_handed_out_in_batches():
    member = Member(voters=(1,), max_committed_size=100)
    member.node.campaign()
    member.process_ready()
    for data in (b"a" * 60, b"b" * 60):
        member.node.propose(data)
    member.finish_ready(member.take_ready())

    # Two entries of 60 bytes exceed the limit of 100, so each gets its own Ready.
    pages = []
    while member.node.has_ready():
        ready = member.take_ready()
        pages.append([entry.index for entry in ready.committed])
        member.finish_ready(ready)

    assert pages == [[2], [3]]


def test_proposals_of_one_batch_share_a_message():
    group = Group.of(3)
    group.campaign(1)
    group.sent.clear()

    for _ in range(5):
        group[1].node.propose(b"a")
    group.settle()

    assert [len(m.entries) for m in group.sent if m.kind is Kind.APP and m.to == 3 and m.entries] == [5]
    assert group[1].role is LEADER
    assert [len(member.applied_data()) for member in group] == [5] * 3
