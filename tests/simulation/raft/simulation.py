"""One simulation run: a Raft group with faults, checked after every step."""

import random
from collections.abc import Callable, Iterator
from typing import Final

from coord.server.raft.configuration import ChangeKind, ConfChange
from coord.server.raft.consensus import CONF_CHANGE, ConfState, Entry, HardState, Ready, SnapshotMetadata
from tests.simulation.raft.changes import Changes
from tests.simulation.raft.clients import Clients
from tests.simulation.raft.disk import Disk
from tests.simulation.raft.ending import Ending
from tests.simulation.raft.events import Events
from tests.simulation.raft.faults import Faults
from tests.simulation.raft.member import Member
from tests.simulation.raft.network import Network
from tests.simulation.raft.rules import Rules
from tests.simulation.raft.shape import TICK, Shape, drawn

STEPS: Final = 2000
_GOOD_SHARE: Final = 0.2  # fraction of the steps spent in the final, fault-free phase


class Simulation:
    """A Raft group, its clients and its faults. The same seed leads to the same run.

    Attributes:
        shape: Parameters of the run.
        events, network, members: The simulated environment. Members are keyed by ID.
        rules, clients: The checks, and the requests with their responses.
    """

    def __init__(self, seed: int, *, steps: int = STEPS, shape: Shape | None = None) -> None:
        self.shape = shape or drawn(seed)
        self.events = Events()
        self.members: dict[int, Member] = {}
        self.chance = random.Random(seed ^ 0x5EED).random
        self.network = Network(self.shape, self.events, self.members, self.chance)
        self.rules = Rules(self)
        self.clients = Clients(self)
        self.crashes = 0
        self._changes = Changes(self)
        self._faults = Faults(self)
        self._steps = steps
        self._ending: Ending | None = None
        self._begin()

    def run(self) -> None:
        """Run the simulation.

        Raises:
            Violation: If a rule is broken.
            InvariantBroken: If a consensus core detects an error itself.
        """
        events = self.events
        step = events.step
        while events.steps < self._steps * (1 - _GOOD_SHARE):
            step()

        self._ending = Ending(self)
        while not self._ending.over or events.steps < self._steps:
            step()

    def _begin(self) -> None:
        voters = range(1, self.shape.voters + 1)
        learners = range(self.shape.voters + 1, self.shape.voters + self.shape.learners + 1)
        conf = ConfState(tuple(voters), tuple(learners))
        changes = [ConfChange(ChangeKind.ADD_VOTER, member) for member in voters]
        changes += [ConfChange(ChangeKind.ADD_LEARNER, member) for member in learners]

        if self.shape.boot_by_entries:
            entries = [Entry(1, index, CONF_CHANGE, change.encode()) for index, change in enumerate(changes, 1)]
            batch = Ready(entries=entries, hard_state=HardState(1, 0, len(entries)))
            self.rules.begin([0] + [1] * len(entries), ConfState(), 0)
        else:
            batch = Ready(snapshot=SnapshotMetadata(1, 1, conf), hard_state=HardState(1, 0, 1))
            self.rules.begin([0, 1], conf, 1)

        for change in changes:
            self._add(change.id).disk.write(batch)
        for member in self.members.values():
            member.start()

        shape = self.shape
        clients = self.clients
        self._repeat(shape.write_every, clients.write)
        self._repeat(shape.read_every, clients.read)
        self._repeat(shape.change_every, self._changes.change)
        self._repeat(shape.fault_every, self._faults.inject)
        self._repeat(shape.keep_every, self._faults.keep)

    def _add(self, member: int) -> Member:
        def unavailable() -> bool:
            return self._ending is None and self.chance() < self.shape.no_snapshot

        self.members[member] = added = Member(self, member, Disk(unavailable))
        if self.network.calm:
            added.calm()
        return added

    # --- used by clients and faults

    def draw(self, below: int) -> int:
        """Return a random integer in ``range(below)``."""
        return int(self.chance() * below)

    @property
    def ending(self) -> bool:
        """Whether the final phase without faults has begun."""
        return self._ending is not None

    def _repeat(self, mean: float, do: Callable[[], None]) -> None:
        """Call `do` at random intervals of `mean` on average until the final phase. Never if `mean` is 0."""
        if mean:
            self.events.after(mean * 2 * self.chance(), self._again, (mean, do))

    def _again(self, what: tuple[float, Callable[[], None]]) -> None:
        if not self.ending:
            self._repeat(*what)
            what[1]()

    def some_member(self) -> Member | None:
        """Return a random running member, often a leader. None if there is none."""
        running = [member for member in self.members.values() if member.node is not None]
        leading = [member for member in running if member.leading]
        choice = leading if leading and self.draw(2) else running
        return choice[self.draw(len(choice))] if choice else None

    # --- membership

    def configured(self, member: Member) -> None:
        """Handle a change that `member` applied: start new members, and stop removed ones later."""
        conf = member.conf
        known = {*conf.voters, *conf.learners}
        for other in known:
            # A member that is added again while it is being removed still has its disk.
            if other not in self.members or self.members[other].gone:
                new = self.members.get(other) or self._add(other)
                new.gone = False
                self.events.after(5 * self.shape.spread * self.chance(), new.start)

        if member.id in known:
            member.inside = True
            member.removed = False
        elif member.inside and not member.removed:
            member.removed = True
            self.events.after(5 * self.shape.election_tick * TICK * self.chance(), self._retire, member)

    def _retire(self, member: Member) -> None:
        if member.removed and self.removed_are_dispensable():
            member.retire()

    def insiders(self) -> Iterator[Member]:
        """Return the members of the newest configuration."""
        conf = self.rules.conf
        known = {*conf.voters, *conf.learners}
        return (member for member in self.members.values() if member.id in known)

    def outsiders(self) -> Iterator[Member]:
        """Return running members that do not belong to the newest configuration."""
        inside = {member.id for member in self.insiders()}
        return (member for member in self.members.values() if member.id not in inside and member.node is not None)

    def removed_are_dispensable(self) -> bool:
        """Return whether a quorum has stored the latest configuration, so removed members are no longer needed."""
        conf = self.rules.conf
        return sum(self.members[voter].disk.conf == conf for voter in conf.voters) > len(conf.voters) // 2

    def counts(self) -> dict[str, int]:
        """Return statistics of the run."""
        return {
            "runs": 1,
            "steps": self.events.steps,
            "leaders": len(self.rules.leaders),
            "entries": self.rules.top,
            "changes": self.rules.changes,
            "acknowledged": len(self.clients.acknowledged),
            "reads": self.clients.reads,
            "crashes": self.crashes,
        }

    def state(self) -> str:
        """Describe the state of all members and the last events."""
        return "\n".join([str(self.rules.conf), *map(_describe, self.members.values()), self.events.describe_recent()])


def _describe(member: Member) -> str:
    if member.node is None:
        return f"{member}: {'gone' if member.gone else 'down'}, disk {member.disk.last_index()}"
    return f"{member}: {member.node.status()}"
