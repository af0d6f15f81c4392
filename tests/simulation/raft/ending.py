"""The final phase of a run: all faults are repaired, and the group must recover and remain stable."""

from typing import TYPE_CHECKING, Final

from tests.simulation.raft.member import Member
from tests.simulation.raft.network import LATEST
from tests.simulation.raft.shape import TICK
from tests.simulation.recipes.simulator.world import Violation

if TYPE_CHECKING:
    from tests.simulation.raft.simulation import Simulation

RECOVERY_TIMEOUTS: Final = 60
"""Election timeouts within which a repaired group must commit a write and apply it on all members."""

_CHECK_INTERVAL: Final = 2 * TICK


class Ending:
    """Checks the final phase.

    First the group must have a leader that all members know, and all must apply a write made after the repair.
    Then, with pre-vote and check-quorum, one member is isolated and reconnected. Neither this member nor one that was
    removed without knowing it may depose the leader or raise its term.

    Attributes:
        over: Whether all checks are done.
    """

    def __init__(self, simulation: Simulation) -> None:
        self.over = False
        self._simulation = simulation
        self._began = simulation.events.now
        self._goal = simulation.rules.top + 1
        self._reads = simulation.clients.reads
        self._stable: tuple[int, int] | None = None  # leader and term, which must no longer change
        self._isolated: Member | None = None  # the member that is isolated
        self._timeout = simulation.shape.election_tick * TICK

        simulation.network.cut = set()
        simulation.network.calm = True
        for member in list(simulation.members.values()):  # a starting member may add others
            member.repair()

        self._check(None)

    def __str__(self) -> str:
        return "ending"

    def _check(self, _: object) -> None:
        simulation = self._simulation
        self._retire()
        if self._settled():
            self._check_stability()
            return

        if simulation.events.now > self._began + 2 * LATEST + RECOVERY_TIMEOUTS * self._timeout:
            raise Violation(f"the group did not recover after the faults: {simulation.state()}")

        leader = self._leader()
        for member in (leader, simulation.some_member()):
            if member is not None and member.node is not None:
                if not self._written():
                    simulation.clients.write_at(member)
                simulation.clients.read_at(member)

        simulation.events.after(_CHECK_INTERVAL, self._check)

    def _written(self) -> bool:
        """Return whether a write made after the repair was acknowledged."""
        return max(self._simulation.clients.acknowledged, default=0) >= self._goal

    def _retire(self) -> None:
        """Permanently stop removed members once they are no longer needed.

        With check-quorum, a member that does not know of its removal is harmless and may keep running.
        """
        harmless = self._simulation.shape.core["check_quorum"]
        for member in self._simulation.members.values():
            if member.node is not None:
                member.disk.flush(member.applied, member.conf)
        for member in list(self._simulation.outsiders()):
            if (member.removed or not harmless) and self._simulation.removed_are_dispensable():
                member.retire()

    def _leader(self) -> Member | None:
        leaders = [member for member in self._simulation.members.values() if member.is_leader]
        return max(leaders, key=lambda member: member.core.term) if leaders else None

    def _settled(self) -> bool:
        simulation = self._simulation
        leader = self._leader()
        if leader is None or simulation.events.now < self._began + 2 * LATEST:
            return False
        if simulation.clients.reads == self._reads or not self._written():
            return False

        insiders = list(simulation.insiders())
        return leader in insiders and all(self._follows(member, leader) for member in insiders)

    def _follows(self, member: Member, leader: Member) -> bool:
        if member.node is None or (member.core.leader, member.core.term) != (leader.id, leader.core.term):
            # Without both settings, a leader does not learn of the later term of a member that cannot campaign.
            settings = self._simulation.shape.core
            reported = settings["pre_vote"] or settings["check_quorum"]
            return not reported and member.node is not None and not member.core.promotable
        return member.applied == self._simulation.rules.top and member.conf == self._simulation.rules.conf

    def _check_stability(self) -> None:
        simulation = self._simulation
        leader = self._leader()
        assert leader is not None
        self._stable = leader.id, leader.core.term
        simulation.rules.kept(simulation.clients.acknowledged)

        core = simulation.shape.core
        voters = simulation.rules.conf.voters
        spare = len(voters) > 2  # the leader keeps its quorum without any other voter
        others = [
            member for member in simulation.insiders() if member is not leader and (spare or member.id not in voters)
        ]
        if core["pre_vote"] and core["check_quorum"] and others:
            self._isolated = isolated = others[simulation.draw(len(others))]
            one = isolated.id
            simulation.network.cut = {pair for other in simulation.members for pair in ((one, other), (other, one))}

        simulation.events.after(4 * self._timeout, self._reconnect)
        simulation.events.after(8 * self._timeout, self._finish)

    def _reconnect(self, _: object) -> None:
        self._simulation.network.cut = set()
        if self._isolated is not None and self._isolated.node is not None:
            self._isolated.node.campaign()  # before it receives a heartbeat
            self._isolated.handle()

    def _finish(self, _: object) -> None:
        assert self._stable is not None
        leader, term = self._stable

        steady = self._simulation.shape.core["check_quorum"]
        for member in self._simulation.insiders():
            if steady and (member.core.leader, member.core.term) != (leader, term):
                raise Violation(f"expected {leader} to remain leader in term {term}, got {self._simulation.state()}")
        self.over = True
