"""Replication and commit.

`Member()` is n1 of the voters n1, n2 and n3, without pre-vote and check-quorum. A log is written as the terms of its
entries, and `entries(3, 1, 1)` is two entries of term 1 from index 3 on. A new leader appends an empty entry.
`receive`, `ack` and `tick` give the member an input, write and apply the resulting batches of work (each a `Ready`),
and return the messages that it sends. `step` only gives the input. `take_ready` begins a write, and `finish_ready`
completes it.

An append (APP) names the entry before its own by `index` and `log_term`, and a follower accepts it only if it has that
entry. `log_of(1, 2)` is a bare log with entries of these terms.

A `Group` connects members, and `group[1]` is n1. Its `campaign`, `propose` and `tick` act on one member, and then
deliver messages until none is left, as `settle` does.
"""

import pytest

from coord.server.raft import replication
from coord.server.raft.consensus import NORMAL, ConfState, Entry
from coord.server.raft.log import Log
from coord.server.raft.messages import Kind
from coord.server.runtime.invariant import InvariantBroken
from tests.server.raft.spec.group import CANDIDATE, LEADER, Group, Member, entries, of_kind, stored


def log_of(*terms, committed=0, stable=True):
    """Create a log. Unless `stable`, none of it is on disk."""
    storage = stored(ConfState(), terms if stable else ())
    log = Log(storage, max_committed_size=1 << 20)
    if not stable and terms:
        log.append(entries(1, *terms))
    log.commit_to(committed)
    return log


def terms_of(log):
    return [entry.term for entry in log.entries(log.first_index, log.last_index + 1, 1 << 60)]


def test_a_proposal_goes_to_every_peer():
    """Entry 1 is committed. Both followers are sent entry 2, with entry 1 as its predecessor."""
    member = Member().win_election()
    for peer in (2, 3):
        member.ack(peer)
    sent = of_kind(Kind.APP, member.propose(b"some"))
    assert [(m.to, m.index, m.log_term, m.commit) for m in sent] == [(2, 1, 1, 1), (3, 1, 1, 1)]
    assert [m.entries for m in sent] == [[Entry(term=1, index=2, kind=NORMAL, data=b"some")]] * 2


@pytest.mark.parametrize(
    ("size", "acks", "commits"), [(1, 0, True), (3, 0, False), (3, 1, True), (5, 1, False), (5, 2, True), (5, 4, True)]
)
def test_a_majority_commits(size, acks, commits):
    """`acks` followers in a group of `size` acknowledge a proposal. If that commits it, they are told so."""
    member = Member(voters=range(1, size + 1)).win_election()
    for peer in range(2, size + 1):
        member.ack(peer)
    before = member.commit

    member.propose(b"some")
    sent = [message for peer in range(2, 2 + acks) for message in member.ack(peer)]
    assert (member.commit == before + 1) is commits
    assert (member.applied_data() == [b"some"]) is commits
    if commits and size > 1:
        assert {m.commit for m in of_kind(Kind.APP, sent)} == {before + 1}


def test_the_leader_counts_itself_when_its_disk_has_the_entry():
    member = Member().win_election()
    member.ack(sender=2)
    member.node.propose(b"some")
    writing = member.take_ready()
    assert member.commit == 1

    member.step(Kind.APP_RESP, sender=2, index=2)
    assert member.commit == 1, "one of three has it durably"

    member.finish_ready(writing)
    assert member.commit == 2


@pytest.mark.parametrize("log", [[], [2], [1, 2], [1]])
def test_inherited_entries_are_committed_with_the_first_entry_of_the_term(log):
    """The leader of term 3 inherits `log`, and adds its empty entry and a proposal. One acknowledgement commits all."""
    member = Member(log=log, term=2).win_election()
    assert member.term == 3
    member.propose(b"some")
    member.ack(sender=2)
    assert [entry.index for entry in member.applied] == list(range(1, len(log) + 3))
    assert [entry.term for entry in member.applied] == [*log, 3, 3]


@pytest.mark.parametrize(("count", "commit"), [(1, 1), (2, 2), (2, 1), (1, 2)])
def test_a_follower_commits_what_it_has(count, commit):
    """An append has `count` entries and the leader's `commit`. The follower applies up to the lower of the two."""
    member = Member()
    batch = entries(1, *[1] * count, data=b"x")
    member.receive(Kind.APP, sender=2, term=1, entries=batch, commit=commit)
    assert member.applied == batch[: min(count, commit)]


@pytest.mark.parametrize(
    ("term", "index", "answer"),
    [
        (0, 0, (False, 1, 0, 0)),
        (1, 1, (False, 1, 0, 0)),
        (2, 2, (False, 2, 0, 0)),
        (1, 2, (True, 2, 1, 1)),
        (3, 3, (True, 3, 2, 2)),
    ],
)
def test_a_follower_checks_the_entry_before(term, index, answer):
    """The follower has the log [1, 2], and gets an empty append that follows the entry at `index` with `term`.

    `answer` is the response's reject, index, hint and log term. Entry 1 is committed, so it is known to match.
    """
    member = Member(log=[1, 2], commit=1)
    (got,) = member.receive(Kind.APP, sender=2, term=2, index=index, log_term=term)
    assert (got.reject, got.index, got.hint, got.log_term) == answer


@pytest.mark.parametrize(
    ("index", "term", "terms", "log", "unstable"),
    [
        (2, 2, [3], [1, 2, 3], [3]),
        (1, 1, [3, 4], [1, 3, 4], [3, 4]),
        (0, 0, [1], [1, 2], []),
        (0, 0, [3], [3], [3]),
    ],
)
def test_a_follower_appends_entries(index, term, terms, log, unstable):
    """The follower has the log [1, 2], and gets entries of `terms` after the one at `index` with `term`.

    `log` is the result, and `unstable` the part that it must write.
    """
    member = Member(log=[1, 2])
    member.step(Kind.APP, sender=2, term=4, index=index, log_term=term, entries=entries(index + 1, *terms))
    assert member.terms == log
    assert [entry.term for entry in member.take_ready().entries] == unstable


@pytest.mark.parametrize(
    "log",
    [
        [1, 1, 1, 4, 4, 5, 5, 6, 6],
        [1, 1, 1, 4],
        [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6],
        [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7],
        [1, 1, 1, 4, 4, 4, 4],
        [1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3],
    ],
)
def test_the_diverged_logs_of_figure_7_converge(log):
    """n2 has one of the followers' logs in figure 7 of the Raft paper. After n1's election in term 8, it has n1's."""
    group = Group(Member(1, log=[1, 1, 1, 4, 4, 5, 5, 6, 6, 6], term=7), Member(2, log=log), Member(3, log=[]))
    group.campaign(1)
    group.propose(member=1)
    assert group[1].role is LEADER
    assert group[2].log() == group[1].log()
    assert group[2].terms == [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 8, 8]


@pytest.mark.parametrize(
    ("index", "term", "terms", "commit", "last", "committed", "rejected"),
    [
        (2, 3, [], 3, 2, 0, True),
        (3, 3, [], 3, 2, 0, True),
        (1, 1, [], 1, 2, 1, False),
        (0, 0, [2], 1, 1, 1, False),
        (2, 2, [2, 2], 3, 4, 3, False),
        (2, 2, [2], 4, 3, 3, False),
        (1, 1, [2], 4, 2, 2, False),
        (1, 1, [], 3, 2, 1, False),
        (1, 1, [2], 3, 2, 2, False),
        (2, 2, [], 3, 2, 2, False),
        (2, 2, [], 4, 2, 2, False),
    ],
)
def test_an_append_needs_a_matching_entry(index, term, terms, commit, last, committed, rejected):
    """The follower has the log [1, 2], and gets entries of `terms` after the one at `index` with `term`, and `commit`.

    `last` and `committed` are its indexes afterwards. It commits no further than the append shows the logs to match.
    """
    member = Member(log=[1, 2])
    (response,) = member.receive(
        Kind.APP, sender=2, term=2, index=index, log_term=term, entries=entries(index + 1, *terms), commit=commit
    )

    assert member.core.log.last_index == last
    assert member.commit == committed
    assert response.reject == rejected


def test_committed_entries_do_not_change():
    """Replacing the committed entry 2 is refused, and so is committing beyond the end of the log."""
    log = log_of(1, 2, 3, committed=2)
    with pytest.raises(InvariantBroken):
        log.accept(index=1, term=1, entries=entries(2, 4), commit=2)
    with pytest.raises(InvariantBroken):
        log.commit_to(4)


@pytest.mark.parametrize(("commit", "committed"), [(0, 1), (1, 1), (3, 3), (4, 4), (9, 4)])
def test_commit_never_decreases_nor_exceeds_the_new_entries(commit, committed):
    """Entry 1 of three is committed, and entry 4 arrives with the leader's `commit`."""
    log = log_of(1, 2, 3, committed=1)
    matched = log.accept(index=3, term=3, entries=entries(4, 4), commit=commit)

    assert matched == 4
    assert log.committed == committed


@pytest.mark.parametrize(
    ("index", "terms", "log", "new"),
    [
        (0, [1, 2, 3], [1, 2, 3], 0),
        (1, [2, 3], [1, 2, 3], 0),
        (2, [3], [1, 2, 3], 0),
        (0, [1, 2, 3, 4, 4], [1, 2, 3, 4, 4], 2),
        (3, [4, 4], [1, 2, 3, 4, 4], 2),
        (0, [4, 4], [4, 4], 2),
        (1, [1, 4, 4], [1, 1, 4, 4], 3),
        (2, [1, 2, 4, 4], [1, 2, 1, 2, 4, 4], 4),
    ],
)
def test_only_conflicting_entries_are_dropped(index, terms, log, new):
    """The log [1, 2, 3] gets entries of `terms` after `index`. It becomes `log`, of which `new` entries must be
    written.
    """
    mine = log_of(1, 2, 3)
    # In this log, the term of each entry equals its index.
    mine.accept(index=index, term=index, entries=entries(index + 1, *terms), commit=0)
    assert terms_of(mine) == log
    assert len(mine.unstable.entries) == new


@pytest.mark.parametrize(
    ("matches", "log", "term", "commit"),
    [
        ([1], [1], 1, 1),
        ([1], [1], 2, 0),
        ([2], [1, 2], 2, 2),
        ([1], [2], 2, 1),
        ([2, 1, 1], [1, 2], 1, 1),
        ([2, 1, 1], [1, 1], 2, 0),
        ([2, 1, 2], [1, 2], 2, 2),
        ([2, 1, 2], [1, 1], 2, 0),
        ([2, 1, 1, 1], [1, 2], 1, 1),
        ([2, 1, 1, 1], [1, 1], 2, 0),
        ([2, 1, 1, 2], [1, 2], 1, 1),
        ([2, 1, 1, 2], [1, 1], 2, 0),
        ([2, 1, 2, 2], [1, 2], 2, 2),
        ([2, 1, 2, 2], [1, 1], 2, 0),
    ],
)
def test_the_quorum_determines_the_commit_index(matches, log, term, commit):
    """`matches` is the last index that each voter has, and `term` the leader's term.

    The highest index on a majority is committed, but only if its entry is of that term.
    """
    member = Member(voters=range(1, len(matches) + 1), log=log, term=max(log))
    member.core.term = term
    member.core.term_start = log.index(term) + 1 if term in log else len(log) + 1
    for peer, match in enumerate(matches, 1):
        member.progress(peer).match = match

    replication.commit(member.core)
    assert member.commit == commit


def test_old_entries_are_not_committed_by_counting():
    """A majority has the entries 1 and 2 of earlier terms. They are committed only with the leader's own entry 3."""
    member = Member(log=[1, 2], term=2).win_election()
    assert member.terms == [1, 2, 3]
    for index, commit in ((1, 0), (2, 0), (3, 3)):
        member.ack(sender=2, index=index)
        assert member.commit == commit


@pytest.mark.parametrize("blocked", [True, False])
def test_a_new_leader_commits_with_an_entry_of_its_own(blocked):
    """Only n1 and n2 have entries 2 and 3 of term 1."""
    group = Group.of(5)
    group.campaign(1)

    for member in (3, 4, 5):
        group.cut(1, member)
    group.propose(member=1)
    group.propose(member=1)
    assert group[1].commit == 1

    # n2 takes over. If `blocked`, the first entry of its term reaches no other member.
    group.heal()
    group.isolate(1)
    if blocked:
        group.should_drop = lambda m: m.kind is Kind.APP
    group.campaign(2)

    assert group[2].role == LEADER
    assert group[2].commit == (1 if blocked else 4)

    if blocked:
        group.heal()
        group.tick(member=2)
        group.propose(member=2)
        assert group[2].commit == 5


@pytest.mark.parametrize("case", ["candidate", "no leader", "follower"])
def test_proposals_that_are_dropped(case):
    """Only a leader accepts proposals. At this level, not even a follower that knows the leader forwards them."""
    member = Member()
    if case == "candidate":
        member.node.campaign()
        assert member.role is CANDIDATE
    elif case == "follower":
        member.follow(leader=2, term=1)

    accepted = member.node.propose(b"x")

    assert not accepted


@pytest.mark.parametrize("kind", [Kind.APP, Kind.HEARTBEAT, Kind.SNAP])
@pytest.mark.parametrize("leads", [True, False])
def test_a_second_leader_in_a_term_stops_the_member(kind, leads):
    """Any state that it could continue from would contradict one of the leaders."""
    member = Member().win_election() if leads else Member().follow(leader=3, term=1)
    with pytest.raises(InvariantBroken, match="two leaders"):
        member.receive(kind, sender=2, term=1)
