"""Faults: crashes, pauses, broken links, slow disks, and badly timed requests."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from tests.simulation.raft.member import Member
from tests.simulation.raft.shape import TICK

if TYPE_CHECKING:
    from tests.simulation.raft.simulation import Simulation


class Faults:
    """Injects random faults."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self._cuts = 0
        faults: dict[str, Callable[[], None]] = {
            "crash": lambda: self._crash(self._any_member()),
            "crash leader": lambda: self._crash(self._leader()),
            "power loss": self._power_loss,
            "pause": lambda: self._pause(self._any_member()),
            "pause leader": lambda: self._pause(self._leader()),
            "split": self._split,
            "isolate": lambda: self._isolate(self._any_member()),
            "isolate leader": lambda: self._isolate(self._leader()),
            "one way": lambda: self._one_way(self._leader() or self._any_member()),
            "slow disk": lambda: self._slow(self._any_member()),
            "transfer": self._transfer,
            "campaign": self._campaign,
            "duel": self._duel,
            "forget leader": self._forget,
        }
        self._faults = [faults[name] for name in simulation.shape.faults]

    def __str__(self) -> str:
        return "faults"

    def inject(self) -> None:
        """Inject a random fault."""
        if self._faults:
            self._faults[self._simulation.draw(len(self._faults))]()

    def keep(self) -> None:
        """Flush the state machine of a random member, and often compact its log."""
        simulation = self._simulation
        member = simulation.some_member()
        if member is not None and not member.paused:
            member.disk.flush(member.applied, member.conf)
            if simulation.draw(2):
                member.disk.keep(member.core.log.applied, simulation.draw(simulation.shape.kept + 1))

    def _any_member(self) -> Member | None:
        return self._simulation.some_member()

    def _leader(self) -> Member | None:
        leaders = [member for member in self._simulation.members.values() if member.is_leader]
        return leaders[self._simulation.draw(len(leaders))] if leaders else None

    def _crash(self, member: Member | None) -> None:
        if member is not None:
            member.crash()
            self._later(40 * TICK if self._simulation.draw(2) else TICK, member.start)

    def _power_loss(self) -> None:
        for member in self._simulation.members.values():
            if member.node is not None:
                self._crash(member)

    def _pause(self, member: Member | None) -> None:
        if member is not None and not member.paused:
            member.paused = True
            self._later(5 * self._simulation.shape.election_tick * TICK, member.resume, member.life)

    def _slow(self, member: Member | None) -> None:
        if member is not None:
            member.slow = 40.0
            self._later(30 * TICK, self._normal_speed, member)

    def _normal_speed(self, member: Member) -> None:
        member.slow = 1.0

    def _split(self) -> None:
        side = {member: self._simulation.draw(2) for member in self._simulation.members}
        self._cut({(one, other) for one in side for other in side if side[one] != side[other]})

    def _isolate(self, member: Member | None) -> None:
        if member is not None:
            others = self._simulation.members
            self._cut({(member.id, other) for other in others} | {(other, member.id) for other in others})

    def _one_way(self, member: Member | None) -> None:
        if member is not None:
            links = [(member.id, other) for other in self._simulation.members]
            deaf = self._simulation.draw(2)
            self._cut({(other, one) if deaf else (one, other) for one, other in links})

    def _cut(self, links: set[tuple[int, int]]) -> None:
        network = self._simulation.network
        network.cut = links if self._simulation.draw(2) else network.cut | links
        self._cuts += 1
        self._later(6 * self._simulation.shape.election_tick * TICK, self._repair_links, self._cuts)

    def _repair_links(self, cut: int) -> None:
        if cut == self._cuts and not self._simulation.ending:
            self._simulation.network.cut = set()

    def _transfer(self) -> None:
        member = self._leader() or self._any_member()
        target = self._any_member()
        if member is not None and member.node is not None and target is not None:
            member.node.transfer_leadership(target.id)
            member.handle()

    def _campaign(self) -> None:
        member = self._any_member()
        if member is not None and member.node is not None:
            member.node.campaign()
            member.handle()

    def _duel(self) -> None:
        """Let several members campaign at the same time. Soon after, one crashes."""
        for member in list(self._simulation.members.values()):
            if member.node is not None and not member.paused and self._simulation.draw(2):
                member.node.campaign()
                member.handle()
        self._later(self._simulation.shape.disk_spread + self._simulation.shape.spread, self._crash_any)

    def _crash_any(self, _: object) -> None:
        if not self._simulation.ending:
            self._crash(self._any_member())

    def _forget(self) -> None:
        member = self._any_member()
        if member is not None and member.node is not None:
            member.node.forget_leader()
            member.handle()

    def _later(self, longest: float, do: Callable[..., None], argument: object = None) -> None:
        self._simulation.events.after(longest * self._simulation.chance(), do, argument)
