"""Conflicting logs, and responses that are delayed or lost.

`Member()` is n1 of the voters n1, n2 and n3, without pre-vote and check-quorum. A log is written as the terms of its
entries, and `entries(3, 1, 1)` is two entries of term 1 from index 3 on. A new leader appends an empty entry.
`receive`, `ack` and `tick` give the member an input, write and apply the resulting batches of work (each a `Ready`),
and return the messages that it sends. `step` only gives the input. `take_ready` begins a write, and `finish_ready`
completes it.

`progress(2)` is what a leader knows of n2: its log matches up to `match`, and `next` is the entry to send. In the state
PROBE the leader sends one append (APP) at a time to find where the logs match. In REPLICATE it does not wait for
responses. A follower that rejects an append returns a `hint`: the last index at which the logs may match.

A `Group` connects members, and `group[1]` is n1. Its `campaign`, `propose` and `tick` act on one member, and then
deliver messages until none is left, as `settle` does.
"""

import pytest

from coord.server.raft.consensus import ConfState
from coord.server.raft.log import Log
from coord.server.raft.messages import Kind
from coord.server.raft.progress import ProgressState
from tests.server.raft.spec.group import FOLLOWER, LEADER, Group, Member, entries, of_kind, stored


def log_of(*terms, committed=0, stable=True):
    """Create a log. Unless `stable`, none of it is on disk."""
    storage = stored(ConfState(), terms if stable else ())
    log = Log(storage, max_committed_size=1 << 20)
    if not stable and terms:
        log.append(entries(1, *terms))
    log.commit_to(committed)
    return log


@pytest.mark.parametrize(
    ("leader", "follower", "hint", "probe"),
    [
        ([1, 2, 2, 4, 4, 4, 4], [1, 2, 2, 3, 3, 3, 3, 3, 3, 3, 3], (7, 3), (3, 2)),
        ([1, 2, 2, 3, 4, 4, 4, 5], [1, 2, 2, 3, 3, 3, 3, 3, 3, 3, 3], (8, 3), (4, 3)),
        ([1, 1, 1, 1], [1, 2, 2, 4], (1, 1), (1, 1)),
        ([1, 1, 1, 1, 1, 1], [1, 2, 2, 4], (1, 1), (1, 1)),
        ([1, 1, 1, 1], [1, 2, 2, 4, 4, 4], (1, 1), (1, 1)),
        ([1, 1, 1, 4, 5], [1, 1, 1, 4], (4, 4), (4, 4)),
        ([2, 5, 5, 5, 5, 5, 5, 5, 5], [2, 4, 4, 4, 4, 4], (6, 4), (1, 2)),
        ([2, 2, 2, 2, 2], [2, 4, 4, 4, 4, 4, 4, 4], (1, 2), (1, 2)),
        ([2, 2, 2, 2], [1, 1, 1], (3, 1), (0, 0)),
    ],
)
def test_a_conflict_is_found_term_by_term(leader, follower, hint, probe):
    """`leader` and `follower` are the two logs. The first append follows the leader's last inherited entry, and is
    rejected.

    `hint` is the index and term in the rejection, and `probe` those of the leader's next append, which is accepted.
    """
    ahead = Member(1, log=leader, term=max(leader + follower))
    behind = Member(2, log=follower, term=max(follower))
    ahead.win_election()
    behind.follow(leader=1, term=ahead.term)

    (response,) = behind.receive(Kind.APP, sender=1, term=ahead.term, index=len(leader), log_term=leader[-1])
    hint_index, hint_term = hint
    assert response.reject is True
    assert response.hint == hint_index
    assert response.log_term == hint_term

    rejection = {"reject": True, "index": response.index, "hint": response.hint, "log_term": hint_term}
    (next_probe,) = of_kind(Kind.APP, ahead.receive(Kind.APP_RESP, sender=2, **rejection))
    assert (next_probe.index, next_probe.log_term) == probe

    (accepted,) = behind.receive(
        Kind.APP, sender=1, index=next_probe.index, log_term=next_probe.log_term, entries=next_probe.entries
    )
    assert not accepted.reject


def test_a_replaced_tail_is_not_read_from_disk():
    """The disk still has the old entry 2, as the new log is not written yet. It must not be acknowledged."""
    follower = Member(2, log=[1, 1])

    # The leader of term 2 replaces the log. The next leader then asks about the old entry 2.
    follower.step(Kind.APP, sender=1, term=2, entries=entries(1, 2))
    follower.step(Kind.APP, sender=3, term=3, index=2, log_term=1)
    responses = [m for m in follower.take_ready().messages_after_sync if m.term == 3]
    assert [(m.reject, m.index, m.hint) for m in responses] == [(True, 2, 0)]


def test_a_delayed_append_reaches_a_follower_that_compacted():
    """The append follows entry 1, whose term the follower no longer knows. Its rejection has term 0: unknown."""
    follower = Member(2, log=[1, 1, 1, 1], commit=0)
    follower.storage.create_snapshot(3, ConfState(voters=(1, 2, 3)))
    follower.storage.compact(3)
    follower.start(applied=0)
    follower.core.log.committed = follower.core.log.applied = 0  # as if the entries had not been committed

    (response,) = follower.receive(Kind.APP, sender=1, term=1, index=1, log_term=1, entries=entries(2, 1))
    assert response.reject is True
    assert response.index == 1
    assert response.log_term == 0

    # The leader then probes from the start of its log.
    leader = Member(1, log=[1, 1, 1], term=1).win_election()
    leader.progress(2).next = 2
    (probe,) = of_kind(Kind.APP, leader.receive(Kind.APP_RESP, sender=2, reject=True, index=1, hint=0, log_term=0))
    assert probe.index == 0


@pytest.mark.parametrize(("index", "term", "found"), [(5, 6, 5), (5, 5, 5), (5, 4, 2), (5, 2, 2), (5, 1, 0), (1, 2, 1)])
def test_the_last_entry_that_may_match(index, term, found):
    """`find_conflict` returns the last entry up to `index` whose term is at most `term`, or 0 if there is none."""
    may_match, _ = log_of(2, 2, 5, 5, 5).find_conflict(index, term)

    assert may_match == found


@pytest.mark.parametrize(("index", "term", "found"), [(14, 3, 12), (14, 2, 9), (9, 2, 9), (14, 4, 14), (12, 3, 12)])
def test_no_match_in_the_compacted_part(index, term, found):
    """Entries 1 to 12 have term 3, and 13 to 15 term 4. The search stops at 9, the last index whose term is unknown."""
    storage = stored(ConfState(), log=[*[3] * 10, 3, 3, 4, 4, 4])
    storage.compact(10)
    may_match, _ = Log(storage, max_committed_size=1).find_conflict(index, term)

    assert may_match == found


@pytest.mark.parametrize(
    ("index", "reject", "match", "next_index", "sent", "committed", "flow"),
    [
        (3, True, 0, 3, 0, 0, ProgressState.PROBE),
        (2, True, 0, 2, 1, 0, ProgressState.PROBE),
        (2, False, 2, 4, 2, 2, ProgressState.REPLICATE),
        (0, False, 0, 4, 1, 0, ProgressState.REPLICATE),
    ],
)
def test_responses_update_the_progress(index, reject, match, next_index, sent, committed, flow):
    """n1 leads with three entries of its term, and probes both followers from entry 3. n2 accepts or rejects `index`.

    The other columns are the result: n2's progress, the number of appends sent, the commit index and n2's state. The
    rejection of index 3 is stale, because the probe follows index 2.
    """
    member = Member().win_election()
    member.propose()
    member.propose()
    for follower in (2, 3):
        member.progress(follower).next = 3
        member.progress(follower).paused = False

    out = of_kind(Kind.APP, member.receive(Kind.APP_RESP, sender=2, reject=reject, index=index, hint=index))
    peer = member.progress(2)
    assert peer.match == match
    assert peer.next == next_index
    assert len(out) == sent
    assert member.commit == committed
    assert peer.state == flow


def test_an_outdated_response_ends_no_probe():
    """n2 has acknowledged entry 3, and is probed after a lost message. A late acknowledgement of entry 2 is ignored."""
    member = Member(log=[1, 1], term=1).win_election()
    member.ack(sender=2)
    member.node.report_unreachable(2)

    member.ack(sender=2, index=2)
    assert member.progress(2).state is ProgressState.PROBE

    member.ack(sender=2, index=3)
    assert member.progress(2).state is ProgressState.REPLICATE


def test_logs_converge_after_reordered_appends():
    leader = Member(1, voters=(1, 2)).win_election()
    follower = Member(2, voters=(1, 2))
    follower.follow(leader=1, term=1)
    leader.ack(sender=2, index=0)

    # The follower receives three appends in reverse order.
    sent = [message for _ in range(3) for message in of_kind(Kind.APP, leader.propose())]
    for message in reversed(sent):
        follower.node.step(message)
    for response in follower.process_ready():
        leader.node.step(response)

    group = Group(leader, follower)
    group.settle()
    assert follower.log() == leader.log()
    assert leader.commit == 4


def test_a_heartbeat_response_triggers_missing_entries():
    """Each heartbeat response causes an append, until n2 has acknowledged the whole log."""
    member = Member(log=[1, 1], term=1).win_election()

    for _ in range(2):
        assert len(of_kind(Kind.APP, member.receive(Kind.HEARTBEAT_RESP, sender=2))) == 1
    member.ack(sender=2)
    assert of_kind(Kind.APP, member.receive(Kind.HEARTBEAT_RESP, sender=2)) == []


def test_a_heartbeat_commits_no_more_than_the_peer_has():
    """n2 has all three entries, and n3 only the first. Each is sent the commit index that it can use."""
    member = Member(log=[1, 1], term=1).win_election()

    member.ack(sender=2)
    member.ack(sender=3, index=1)
    assert member.commit == 3
    assert {m.to: m.commit for m in member.tick()} == {2: 3, 3: 1}

    # A follower's commit index never goes back.
    follower = Member(2, log=[1, 1], commit=2)
    follower.receive(Kind.HEARTBEAT, sender=1, term=1, commit=1)
    assert follower.commit == 2


def test_replication_resumes_after_a_peer_was_unreachable():
    group = Group.of(3)
    group.campaign(1)

    group[1].node.report_unreachable(2)
    assert group[1].progress(2).state is ProgressState.PROBE

    group.sent.clear()
    group.tick(member=1)
    to_and_from = [m.kind for m in group.sent if 2 in (m.to, m.sender)]
    assert to_and_from == [Kind.HEARTBEAT, Kind.HEARTBEAT_RESP, Kind.APP, Kind.APP_RESP]
    assert group[1].progress(2).state is ProgressState.REPLICATE


def test_a_probed_peer_is_sent_the_commit_index_again():
    """Unacknowledged messages are assumed to be lost, and the commit index with them."""
    member = Member().win_election()
    for peer in (2, 3):
        member.ack(peer)

    member.propose()
    member.ack(sender=3)
    assert member.progress(2).sent_commit == 2

    member.node.report_unreachable(2)
    assert member.progress(2).sent_commit == 1

    appends = of_kind(Kind.APP, member.propose())
    assert [(m.index, m.commit) for m in appends if m.to == 2] == [(1, 2)]


def test_lost_responses_delay_a_commit():
    """n2 has entry 2, but its acknowledgement is lost. The next heartbeat leads to a new one, and so to the commit."""
    group = Group.of(2)
    group.campaign(1)

    group.should_drop = lambda m: m.kind is Kind.APP_RESP
    group.propose(member=1)
    group.heal()
    assert [member.commit for member in group] == [1, 1]
    assert group[2].terms == [1, 1]
    group.sent.clear()

    group.tick(member=1)
    messages = [(m.kind, m.commit) for m in group.sent]
    assert messages[0] == (Kind.HEARTBEAT, 1), "the commit index must not exceed the follower's match index"
    assert messages[1:] == [
        (Kind.HEARTBEAT_RESP, 0),
        (Kind.APP, 1),
        (Kind.APP_RESP, 0),
        (Kind.APP, 2),
        (Kind.APP_RESP, 0),
    ]
    assert [member.commit for member in group] == [2, 2]


def test_the_leader_counts_its_own_log_late():
    """A leader counts its own entry once that is on disk. If it is no longer the leader by then, it counts nothing."""
    member = Member()
    member.win_election().ack(sender=2)
    member.node.propose(b"lost")
    writing = member.take_ready()

    # The leader is deposed while it writes the entry.
    member.step(Kind.HEARTBEAT, sender=2, term=2)
    member.finish_ready(writing)

    assert member.role == FOLLOWER
    assert member.commit == 1
    assert member.progress(1).match == 0


def test_overwritten_entries_are_not_counted():
    member = Member().win_election()
    member.node.propose(b"lost")
    writing = member.take_ready()

    # While the entry is being written, the leader of term 2 overwrites it.
    member.step(Kind.APP, sender=2, term=2, index=0, entries=entries(1, 2, 2))
    member.node.campaign()
    member.finish_ready(writing)
    assert member.core.log.stable_index == 0

    member.process_ready()
    member.receive(Kind.VOTE_RESP, sender=3)
    assert member.role == LEADER
    assert member.terms == [2, 2, 3]
    assert member.progress(1).match == 3


def test_followers_can_commit_without_the_leaders_disk():
    """The leader's write of entry 2 never finishes. The two followers are a majority without it."""
    member = Member().win_election()
    member.node.propose(b"some")
    member.take_ready()

    member.step(Kind.APP_RESP, sender=2, index=2)
    assert member.commit == 1, "one of three has entry 2 durably"

    member.step(Kind.APP_RESP, sender=3, index=2)
    assert member.commit == 2
    assert member.core.log.max_appliable_index() < 2, "the leader must not apply entries that it has not synced"
