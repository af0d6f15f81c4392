"""What the simulations of both barriers share: processes that a supervisor restarts, and checks of their keys."""

import random
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from coord._backend.ledger import CONFIRM_FIRST
from coord._core.model import KeyValue
from coord.errors import LeaseNotFound
from tests.simulation.recipes.simulator.choices import Choices
from tests.simulation.recipes.simulator.scenario import Scenario
from tests.simulation.recipes.simulator.world import Faults, SimClient, Violation

RESTART_DELAYS = (0.0, 0.0, 1.0, 6.0)  # all shorter than the TTL


class Process(NamedTuple):
    """A client that the supervisor watches, and its number of coroutines."""

    client: SimClient
    programs: int


class PartyScenario(Scenario, ABC):
    """A run in which each crashed process is replaced, while its keys still exist."""

    def __init__(self, choices: Choices, *, faults: Faults | None, budget: int) -> None:
        super().__init__(choices, faults=faults, budget=budget)
        self.world.repeats_writes = True
        self._supervised: list[Process] = []
        self._died_at: dict[SimClient, int] = {}  # the store's revision at that moment
        self._copied_at = 0  # a revision too
        self._broken = ""

    @abstractmethod
    async def take_part(self, client: SimClient) -> None:
        """Run one of a process's coroutines."""

    def start_processes(self, members: Sequence[int], *, stagger: float) -> None:
        """Start a process for each number of coroutines, each `stagger` seconds after the previous one."""
        for position, programs in enumerate(members):
            self._start_process(programs, delay=position * stagger)

    def _start_process(self, programs: int, *, delay: float) -> None:
        client = self.world.add_client()
        self._supervised.append(Process(client, programs))

        async def start_late() -> None:
            await client.backend.sleep(until=client.backend.now() + delay)
            await self.take_part(client)

        for _ in range(programs):
            self.ending.append(client.start(start_late()))

    def check(self) -> None:
        """Raise the violation found in a commit, if any. This runs after every step, so the supervisor acts here."""
        self._restart_crashed()
        self._send_late_copies()
        if self._broken:
            raise Violation(self._broken)

    def _restart_crashed(self) -> None:
        for process in [process for process in self._supervised if process.client.crashed]:
            self._supervised.remove(process)
            self._died_at[process.client] = self.world.server.machine.revision
            delay = RESTART_DELAYS[self.world.choices.number(len(RESTART_DELAYS))]
            self._start_process(process.programs, delay=delay)

    def _send_late_copies(self) -> None:
        """After a commit, maybe apply the last write of each dead process. The network rarely hits such a moment."""
        server = self.world.server
        for client, died_at in self._died_at.items():
            write = client.backend.last_write
            if write and server.machine.revision > max(died_at, self._copied_at) and self.world.choices.toss():
                with suppress(LeaseNotFound):
                    server.txn(write)
        self._copied_at = server.machine.revision

    def check_group(self, group: Sequence[KeyValue]) -> None:
        """Check the keys of a group that is passing. Each party must have been alive when the last one began."""
        last_began_at = max(item.create_revision for item in group)
        for item in group:
            if self._died_at.get(self._owner(item), last_began_at) < last_began_at:
                self._broken = f"{item.key!r} passed, but had died before another party began"
            if self._had_left(item):
                self._broken = f"{item.key!r} passed after it had left"

    def is_idle(self, item: KeyValue, *, watching: bytes) -> bool:
        """Return whether the party with this key only waits for an event on `watching`. The world must be at rest."""
        client = self._owner(item)
        if client.stopped or client.closing or self.world.clock.now() < client.cut_until:
            return False
        if client.backend.sleepers:  # it may be about to repeat a read
            return False

        # A watch for deletions alone is that of another party.
        specs = [watcher.spec for watcher in client.backend.hub.watchers.values()]
        return any(spec.key == watching and spec.puts for spec in specs)

    def _owner(self, item: KeyValue) -> SimClient:
        return self.world.clients[(item.lease >> 32) - 1]

    def _had_left(self, item: KeyValue) -> bool:
        """Return whether the deletion of the key was acknowledged."""
        client = self._owner(item)
        if client.crashed or client.closing or client.keeper.live(self.world.ttl) is None:
            return False

        tickets = {ticket.key: ticket for ticket in client.keeper.tickets}
        return item.key not in tickets or tickets[item.key].confirm_pause > CONFIRM_FIRST


def choose_faults(chance: random.Random) -> Faults:
    """Return all kinds of faults, or only crashes and broken connections, so that restarts are frequent."""
    if chance.random() < 0.3:
        return Faults(crash=3, delay=0, cancel=0, close=0, pause=0, cut=0, restart=0, compact=0)
    return Faults(revoke=chance.choice((0, 0, 2)))
