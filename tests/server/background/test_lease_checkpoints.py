"""Lease checkpoints: no renewed lease expires early, and elections do not extend leases without limit.

A seeded simulation of several members, each with a real lessor. Leases are granted and renewed. Leaders change, and
some proposals of the previous leader are lost. Deposed leaders continue to propose, and members restart. Known etcd
bugs are reintroduced, and the simulation must find them.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass

import pytest

from coord.server.runtime.steps import finish
from coord.server.state.lessor import CheckpointSchedule, Lease, Lessor
from coord.server.storage.memory_backend import MemoryBackend

CHECKPOINT_SECONDS = 300.0
ELECTION_SECONDS = 1.0
SEEDS = 150
LONG_TTL = 6000

# The IDs of the three leases.
RENEWED = 1
NOT_RENEWED = 2
SHORT_LIVED = 3


class WrongExpiry(AssertionError):
    """A lease expired early, or was extended too much."""


@dataclass
class Entry:
    """A log entry: a checkpoint's `remaining`, or None to revoke. `reported` is called when its proposer applies it."""

    lease: int
    remaining: int | None
    term: int
    only_in_term: int
    reported: Callable[[], None] | None = None

    def counts(self) -> bool:
        """Return whether the entry takes effect, as in `coord.server.replica.replica`."""
        return self.only_in_term == self.term


class Member:
    """The lessor of one member, and its applied index."""

    def __init__(self, backend: MemoryBackend, applied: int) -> None:
        self.backend = backend
        self.applied = applied
        self.lessor = Lessor(backend, checkpoint_interval=CHECKPOINT_SECONDS)
        finish(self.lessor.load({}))


class Group:
    """Members, their shared log, and the responses that clients received."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.now = 0.0
        self.term = 1
        self.log: list[Entry] = []
        self.proposed: list[Entry] = []  # in the leader's log, but not committed
        self.kept_until: dict[int, float] = {}  # expiry according to the last response to the holder
        self.elections = 0
        self.members = [Member(MemoryBackend(), 0) for _ in range(3)]
        self.leader = self.members[0]
        self.leader.lessor.promote(now=0.0, extend=ELECTION_SECONDS)

    def grant(self, lease: int, ttl: int) -> None:
        for member in self.members:
            member.lessor.grant(lease, ttl, self.now)
        self.kept_until[lease] = self.now + ttl

    def propose(self, lease: int, remaining: int | None, reported: Callable[[], None] | None = None) -> None:
        self.proposed.append(Entry(lease, remaining, term=self.term, only_in_term=self.term, reported=reported))

    def renew(self, lease: int) -> None:
        """Renew a lease as `coord.server.replica.renewals` does."""
        lessor = self.leader.lessor
        ttl = lessor.renew(lease, self.now)
        if not ttl:
            return

        if not lessor.is_checkpointed(lease):
            self.kept_until[lease] = self.now + ttl
            return

        leader = self.leader
        term = self.term

        def reported() -> None:
            if self.leader is leader and self.term == term:
                self.renew(lease)

        self.propose(lease, 0, reported)

    def scan(self) -> None:
        """Propose checkpoints and revocations. The leader does this twice a second."""
        lessor = self.leader.lessor
        for lease, left in lessor.checkpoints(self.now, limit=500):
            self.propose(lease, left)
        for lease in lessor.due(self.now):
            if self.now < self.kept_until[lease]:
                raise WrongExpiry(f"lease {lease} ends at {self.now}, its holder was told {self.kept_until[lease]}")
            self.propose(lease, None)

    def commit(self) -> None:
        """Commit the proposed entries, or some of them."""
        chosen = self.random.randint(0, len(self.proposed))
        self.log += self.proposed[:chosen]
        del self.proposed[:chosen]
        self.apply(self.leader)

    def apply(self, member: Member) -> None:
        while member.applied < len(self.log):
            entry = self.log[member.applied]
            member.applied += 1
            if not entry.counts() or entry.lease not in member.lessor:
                continue
            if entry.remaining is None:
                member.lessor.forget(entry.lease)
            else:
                member.lessor.checkpoint(entry.lease, entry.remaining)
            if entry.reported is not None and member is self.leader:
                entry.reported()

    def elect(self) -> None:
        """Elect another leader, which has some of the proposed entries. The old one may continue to propose."""
        self.commit()
        self.proposed.clear()

        old = self.leader
        self.leader = self.random.choice([member for member in self.members if member is not self.leader])
        self.term += 1
        self.apply(self.leader)
        self.leader.lessor.promote(now=self.now, extend=ELECTION_SECONDS)

        for lease in self.leader.lessor.ids():
            if self.now + self.leader.lessor.remaining(lease, self.now) < self.kept_until[lease]:
                raise WrongExpiry(f"the next leader lets lease {lease} end before {self.kept_until[lease]}")
        if self.random.random() < 0.5:
            # The old leader is partitioned and is unaware of its successor. Its proposals arrive later.
            self.now += self.random.uniform(0.0, CHECKPOINT_SECONDS)
            self.renew(RENEWED)
            late = old.lessor.checkpoints(self.now, limit=500)
            self.log += [Entry(lease, left, term=self.term, only_in_term=self.term - 1) for lease, left in late]

        self.apply(old)
        old.lessor.demote()
        self.elections += 1

        if self.random.random() < 0.3:
            place = self.members.index(old)
            self.members[place] = Member(old.backend.copy(), old.applied)

    def check_members_agree(self) -> None:
        """Check that all members would give a new leader the same TTLs."""
        for member in self.members:
            self.apply(member)
        states = [
            [(lease, member.lessor.failover_ttl(lease)) for lease in sorted(member.lessor.ids())]
            for member in self.members
        ]
        assert states[0] == states[1] == states[2]


def simulate(seed: int) -> None:
    """Simulate three leases: one is renewed occasionally, one is not, and one is too short for checkpoints.

    Raises:
        WrongExpiry: If a lease expires early or never expires.
    """
    group = Group(seed)
    group.grant(RENEWED, ttl=2 * LONG_TTL)
    group.grant(NOT_RENEWED, ttl=LONG_TTL)
    group.grant(SHORT_LIVED, ttl=200)

    next_election = 0.0
    while NOT_RENEWED in group.leader.lessor:
        group.now += group.random.choice((0.5, 5.0, 50.0))
        group.scan()
        if group.random.random() < 0.8:
            group.commit()
        if group.random.random() < 0.03:
            group.renew(RENEWED)
        if group.random.random() < 0.3:
            group.renew(SHORT_LIVED)
        if group.now > next_election:
            group.elect()
            next_election = group.now + group.random.uniform(0.2, 4.0) * CHECKPOINT_SECONDS

        if group.now > LONG_TTL + group.elections * 1.2 * CHECKPOINT_SECONDS:
            raise WrongExpiry(f"a lease of {LONG_TTL} s lives after {group.now} s and {group.elections} elections")
        group.check_members_agree()


def test_leases_end_on_time() -> None:
    """The simulation raises if a lease ends early or far too late, or if the members disagree."""
    for seed in range(SEEDS):
        simulate(seed)


def not_scheduled_by_a_new_leader(patch: pytest.MonkeyPatch) -> None:
    """#13491: there were no checkpoints after the first leader change."""
    patch.setattr(CheckpointSchedule, "inherit", lambda self, lease: None)


def not_stored(patch: pytest.MonkeyPatch) -> None:
    """#13508: checkpoints were kept in memory only, and lost on restart."""

    def checkpoint(self: Lessor, lease_id: int, remaining: int) -> None:
        self._leases[lease_id].remaining_ttl = remaining

    patch.setattr(Lessor, "checkpoint", checkpoint)


def cleared_only_on_the_leader(patch: pytest.MonkeyPatch) -> None:
    """A renewal cleared the checkpoint only on the leader, so the next leader used the old remaining TTL."""
    renew = Lessor.renew

    def renewed(self: Lessor, lease_id: int, now: float) -> int:
        ttl = renew(self, lease_id, now)
        if ttl:
            self._leases[lease_id].remaining_ttl = 0
        return ttl

    patch.setattr(Lessor, "renew", renewed)


def pending_checkpoint_ignored(patch: pytest.MonkeyPatch) -> None:
    """A renewal ignored a pending checkpoint, which then took effect after it."""
    patch.setattr(Lessor, "is_checkpointed", lambda self, lease_id: bool(self._leases[lease_id].remaining_ttl))


def valid_in_any_term(patch: pytest.MonkeyPatch) -> None:
    """#15247: proposals of a deposed leader took effect under its successor."""
    patch.setattr(Entry, "counts", lambda entry: True)


def scheduled_only_once(patch: pytest.MonkeyPatch) -> None:
    """Also #13491: a lease was scheduled when it was granted, but not again after its first checkpoint."""
    due = CheckpointSchedule.due

    def first(self: CheckpointSchedule, leases: dict[int, Lease], now: float, limit: int) -> list[tuple[int, int]]:
        found = due(self, leases, now, limit)
        for lease, _ in found:
            leases[lease].checkpoint_at = -1.0
        return found

    patch.setattr(CheckpointSchedule, "due", first)


@pytest.mark.parametrize(
    "defect",
    [
        not_scheduled_by_a_new_leader,
        not_stored,
        cleared_only_on_the_leader,
        pending_checkpoint_ignored,
        valid_in_any_term,
        scheduled_only_once,
    ],
)
def test_known_defects_are_found(defect: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch) -> None:
    """Each defect patches a known bug into the lessor, or into the simulation's model of the log.

    The simulation must then fail, which shows that it can detect such bugs.
    """
    defect(monkeypatch)
    with pytest.raises(AssertionError):
        test_leases_end_on_time()
