"""No proposal is lost or applied twice, whatever happens to leaders, connections and messages."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, cast

import pytest

from coord.server.consensus import CONF_CHANGE, NORMAL, Consensus
from coord.server.member.proposals import MESSAGE_BYTES, ForwardedProposals, Proposal, ProposalTracker, _ReceivedNumbers
from coord.server.raft.core import Kind, Message

OWN, OTHER = 1, 2
SESSION = 77
TIMEOUT = 5.0
RESEND_SECONDS = 1.0


class FakeConsensus:
    """Records the proposals that it accepts."""

    def __init__(self, leader: int, term: int) -> None:
        self.leader, self.term = leader, term
        self.accepts = True
        self.accepted: list[bytes] = []
        self.kinds: list[int] = []

    def propose(self, data: bytes, kind: int = NORMAL) -> bool:
        if self.accepts:
            self.accepted.append(data)
            self.kinds.append(kind)
        return self.accepts


def make(leader: int, term: int = 3) -> tuple[ProposalTracker, Any, list[Message]]:
    consensus = FakeConsensus(leader, term)
    sent: list[Message] = []
    return ProposalTracker(OWN, SESSION, cast(Consensus, consensus), sent.extend, TIMEOUT), consensus, sent


def make_leader(term: int = 3) -> tuple[ForwardedProposals, Any]:
    consensus = FakeConsensus(OTHER, term)
    return ForwardedProposals(OTHER, cast(Consensus, consensus)), consensus


def numbers(message: Message) -> list[int]:
    return [entry.index for entry in message.entries]


def test_a_leader_appends_proposals_to_its_log() -> None:
    proposals, consensus, sent = make(OWN)
    assert proposals.submit([(9, NORMAL, b"x")], {9}, 0.0) == []
    assert (consensus.accepted, sent) == ([b"x"], [])


def test_a_follower_forwards_numbered_proposals() -> None:
    proposals, consensus, sent = make(OTHER)
    proposals.submit([(8, NORMAL, b"x"), (9, NORMAL, b"y")], {8, 9}, 0.0)
    [message] = sent
    assert (message.kind, message.to, message.sender, message.term) == (Kind.PROP, OTHER, OWN, 3)
    assert (message.hint, message.index, numbers(message)) == (SESSION, 1, [1, 2])
    assert consensus.accepted == [], "Raft must not forward them, because it does not number them"


def test_messages_are_limited_in_size_but_have_at_least_one_proposal() -> None:
    proposals, _, sent = make(OTHER)
    large = bytes(MESSAGE_BYTES // 2 + 1)
    proposals.submit([(n, NORMAL, large) for n in range(3)] + [(3, NORMAL, bytes(3 * MESSAGE_BYTES))], range(4), 0.0)
    assert [numbers(message) for message in sent] == [[1], [2], [3], [4]]


def test_proposals_that_were_not_applied_before_the_next_term_are_lost() -> None:
    proposals, _, _ = make(OTHER)
    proposals.submit([(1, NORMAL, b"x"), (2, NORMAL, b"y")], {1, 2}, 0.0)
    proposals.remove(1)
    assert proposals.take_lost(3) == [], "the first entry of their own term means nothing"
    assert proposals.take_lost(4) == [(2, NORMAL, b"y")]
    assert proposals.take_lost(5) == [], "they are returned once"


def test_proposals_of_expired_requests_are_dropped() -> None:
    for leader in (OWN, OTHER):
        proposals, consensus, sent = make(leader)
        assert proposals.submit([(1, NORMAL, b"x"), (2, NORMAL, b"y")], {2}, 0.0) == []
        assert consensus.accepted + [entry.data for message in sent for entry in message.entries] == [b"y"]


def test_a_rejected_proposal_stays_in_the_queue() -> None:
    proposals, consensus, _ = make(OWN)
    consensus.accepts = False
    assert proposals.submit([(1, NORMAL, b"x")], {1}, 0.0) == [(1, NORMAL, b"x")]
    assert proposals.take_lost(9) == []


def test_unapplied_proposals_are_resent_in_the_same_term() -> None:
    proposals, consensus, sent = make(OTHER)
    proposals.submit([(1, NORMAL, b"x"), (2, NORMAL, b"y"), (3, NORMAL, b"z")], {1, 2, 3}, 0.0)
    proposals.remove(1)
    proposals.resend(RESEND_SECONDS - 0.1)
    assert len(sent) == 1
    proposals.resend(RESEND_SECONDS)
    assert (numbers(sent[1]), sent[1].index) == ([2, 3], 2), "lower numbers will not be sent again"
    proposals.resend(RESEND_SECONDS + 0.1)
    assert len(sent) == 2, "not before the interval has passed again"
    consensus.leader = 0
    proposals.resend(9.0)
    consensus.leader, consensus.term = OTHER, 4
    proposals.resend(9.0)
    assert len(sent) == 2, "in a new term, the first entry decides whether they were lost"


def test_a_lost_membership_change_is_resent() -> None:
    proposals, _, sent = make(OTHER)
    proposals.submit([(1, CONF_CHANGE, b"change"), (2, NORMAL, b"y")], {1, 2}, 0.0)
    sent.clear()
    proposals.resend(RESEND_SECONDS)
    forwarded, log = make_leader()
    for message in (*sent, *sent):
        forwarded.take(message)
    assert (log.accepted, log.kinds) == ([b"change", b"y"], [CONF_CHANGE, NORMAL])


def test_a_leader_accepts_each_number_of_a_session_once() -> None:
    proposals, _, sent = make(OTHER)
    proposals.submit([(1, NORMAL, b"x"), (2, NORMAL, b"y")], {1, 2}, 0.0)
    forwarded, log = make_leader()
    for message in (*sent, *sent):
        forwarded.take(message)
    assert log.accepted == [b"x", b"y"]
    sent[0].hint = SESSION + 1  # after a restart, the follower counts from 1 again
    forwarded.take(sent[0])
    assert log.accepted == [b"x", b"y"] * 2


def test_a_leader_ignores_proposals_of_another_term() -> None:
    proposals, _, sent = make(OTHER, term=3)
    proposals.submit([(1, NORMAL, b"x")], {1}, 0.0)
    forwarded, log = make_leader(term=4)
    forwarded.take(sent[0])
    log.leader, log.term = OWN, 3
    forwarded.take(sent[0])
    assert log.accepted == []


def test_a_leader_accepts_a_resent_proposal_that_it_rejected_before() -> None:
    proposals, _, sent = make(OTHER)
    proposals.submit([(1, NORMAL, b"x")], {1}, 0.0)
    forwarded, log = make_leader()
    log.accepts = False
    forwarded.take(sent[0])
    log.accepts = True
    forwarded.take(sent[0])
    assert log.accepted == [b"x"]


def test_a_leader_prunes_old_numbers() -> None:
    sender = _ReceivedNumbers()
    for number in range(1, 20_000):
        sender.discard_below(max(1, number - 10))
        assert sender.is_new(number)
        sender.add(number)
    assert len(sender._numbers) < 5000
    assert not sender.is_new(5), "a pruned number is not new"


# --- Simulation: a follower, changing leaders, and a network that loses, duplicates and delays messages


@dataclass
class World:
    """The requests of one member and their fate.

    Attributes:
        log: Committed entries. None is the first entry of a term.
        done: How often each request was applied.
    """

    rng: random.Random
    log: list[tuple[int, bytes | None]] = field(default_factory=list)
    done: dict[bytes, int] = field(default_factory=dict)
    now: float = 0.0
    in_flight: list[Message] = field(default_factory=list)
    term: int = 2
    leader: Any = None
    forwarded: Any = None
    follower: Any = None
    proposals: Any = None
    pending: set[int] = field(default_factory=set)
    queue: list[Proposal] = field(default_factory=list)
    applied: int = 0
    made: int = 0
    session: int = 0
    healthy: bool = False

    def elect(self) -> None:
        """Elect a new leader, which has a part of the last leader's uncommitted entries."""
        if self.leader is not None:
            self.log += [(self.term, data) for data in self.leader.accepted[: self.rng.randint(0, 9)]]
        self.term += 1
        self.leader = FakeConsensus(OTHER, self.term)
        self.forwarded = ForwardedProposals(OTHER, self.leader)
        self.log.append((self.term, None))

    def learn_term(self) -> None:
        """The follower learns of the current term."""
        self.follower.term = self.term

    def start(self) -> None:
        """Start or restart the follower. Its earlier requests are gone."""
        self.session += 1
        self.follower = FakeConsensus(OTHER, self.term)
        self.proposals = ProposalTracker(OWN, self.session, self.follower, self.send, TIMEOUT)
        self.pending.clear()
        self.queue.clear()

    def send(self, messages: Sequence[Message]) -> None:
        for message in messages:
            fate = 1.0 if self.healthy else self.rng.random()
            self.in_flight += [message] * (0 if fate < 0.3 else 2 if fate < 0.5 else 1)

    def request(self) -> None:
        self.made += 1
        self.pending.add(self.made)
        self.queue.append((self.made, NORMAL, b"%d" % self.made))

    def submit(self) -> None:
        queue, self.queue = self.queue, []
        self.queue = self.proposals.submit(queue, self.pending, self.now)

    def deliver(self) -> None:
        if self.in_flight:
            self.leader.accepts = self.healthy or self.rng.random() < 0.8
            self.forwarded.take(self.in_flight.pop(0 if self.healthy else self.rng.randrange(len(self.in_flight))))
            self.leader.accepts = True

    def commit(self) -> None:
        count = len(self.leader.accepted) if self.healthy else self.rng.randint(0, len(self.leader.accepted))
        self.log += [(self.term, data) for data in self.leader.accepted[:count]]
        del self.leader.accepted[:count]

    def apply(self) -> None:
        until = len(self.log) if self.healthy else self.rng.randint(self.applied, len(self.log))
        for term, data in self.log[self.applied : until]:
            if data is None:
                self.follower.term = max(self.follower.term, term)
                self.queue = self.proposals.take_lost(term) + self.queue
                continue
            self.done[data] = self.done.get(data, 0) + 1
            self.proposals.remove(int(data))
            self.pending.discard(int(data))
        self.applied = until

    def time_out(self) -> None:
        if self.pending:
            late = min(self.pending)
            self.pending.discard(late)
            self.proposals.remove(late)

    def resend(self) -> None:
        self.now += self.rng.choice((0.25, RESEND_SECONDS))
        self.proposals.resend(self.now)


def simulate(seed: int) -> None:
    """Simulate a cluster. After the failures end, every pending request must be applied exactly once."""
    world = World(random.Random(seed))
    world.elect()
    world.start()
    often: list[Callable[[], None]] = [world.request, world.submit, world.deliver, world.deliver, world.commit]
    often += [world.apply, world.resend]
    rarely = [world.elect, world.learn_term, world.learn_term, world.time_out, world.start]
    for _ in range(300):
        world.rng.choice(often if world.rng.random() < 0.95 else rarely)()
    world.healthy = True
    world.learn_term()
    for _ in range(6):
        world.submit()
        world.resend()
        while world.in_flight:
            world.deliver()
        world.commit()
        world.apply()
    assert not world.pending, f"seed {seed}: never applied: {sorted(world.pending)}"
    assert max(world.done.values(), default=1) == 1, f"seed {seed}: applied twice"


SEEDS = 400


def test_every_pending_request_is_applied_once() -> None:
    for seed in range(SEEDS):
        simulate(seed)


def never_resent(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ProposalTracker, "resend", lambda self, now: None)


def unnumbered(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(_ReceivedNumbers, "is_new", lambda self, number: True)


def without_lowest_number(patch: pytest.MonkeyPatch) -> None:
    """Late duplicates below the lowest number are accepted."""

    def discard_below(self: _ReceivedNumbers, lowest: int) -> None:
        self._numbers = {number for number in self._numbers if number >= lowest}

    patch.setattr(_ReceivedNumbers, "discard_below", discard_below)


def accepted_in_any_term(patch: pytest.MonkeyPatch) -> None:
    take = ForwardedProposals.take

    def accepted(self: ForwardedProposals, message: Message) -> None:
        message.term = self._consensus.term
        take(self, message)

    patch.setattr(ForwardedProposals, "take", accepted)


def without_sessions(patch: pytest.MonkeyPatch) -> None:
    """A restarted follower counts from 1 again, so its proposals look like duplicates."""
    init = ProposalTracker.__init__

    def with_same_session(self: ProposalTracker, member_id: int, session: int, *rest: Any) -> None:
        init(self, member_id, SESSION, *rest)

    patch.setattr(ProposalTracker, "__init__", with_same_session)


@pytest.mark.parametrize(
    "defect", [never_resent, unnumbered, without_lowest_number, accepted_in_any_term, without_sessions]
)
def test_the_simulation_detects_defects(
    defect: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    defect(monkeypatch)
    with pytest.raises(AssertionError, match=r"seed \d+"):
        test_every_pending_request_is_applied_once()
