"""Random configuration changes, both valid and invalid."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from coord.server.raft.configuration import ChangeKind, ConfChange
from coord.server.raft.consensus import CONF_CHANGE

if TYPE_CHECKING:
    from tests.simulation.raft.simulation import Simulation

MAX_MEMBERS = 6
"""Maximum number of members at a time."""

_MAX_IDS = 10  # IDs per run; a removed ID is never reused


class Changes:
    """Proposes random configuration changes."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self._next = simulation.shape.voters + simulation.shape.learners + 1

    def __str__(self) -> str:
        return "operator"

    def change(self) -> None:
        """Propose one change, or two concurrently, of which only one may take effect."""
        member = self._simulation.some_member()
        if member is not None and member.node is not None:
            for _ in range(1 + self._simulation.draw(3) // 2):
                member.node.propose(self._one().encode(), CONF_CHANGE)
            member.handle()

    def _one(self) -> ConfChange:
        conf = self._simulation.rules.conf
        draw = self._simulation.draw
        ways: list[Callable[[], ConfChange]] = [lambda: ConfChange(ChangeKind.REMOVE, self._pick(conf.voters))]
        ways.append(lambda: ConfChange(ChangeKind.ADD_LEARNER, self._pick(conf.voters)))

        if len(conf.voters) + len(conf.learners) < MAX_MEMBERS and self._next <= _MAX_IDS:
            ways += [self._new_voter, self._new_voter, self._new_learner]
        if conf.learners:
            ways.append(lambda: ConfChange(ChangeKind.REMOVE, self._pick(conf.learners)))
            ways += [lambda: ConfChange(ChangeKind.ADD_VOTER, self._pick(conf.learners))] * 2

        return ways[draw(len(ways))]()

    def _new_voter(self) -> ConfChange:
        self._next += 1
        return ConfChange(ChangeKind.ADD_VOTER, self._next - 1)

    def _new_learner(self) -> ConfChange:
        self._next += 1
        return ConfChange(ChangeKind.ADD_LEARNER, self._next - 1)

    def _pick(self, members: Sequence[int]) -> int:
        return members[self._simulation.draw(len(members))]
