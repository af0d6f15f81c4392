"""What simulated recipes have in common whose keys are kept by keepers and followed by programs that never end."""

from __future__ import annotations

from abc import abstractmethod
from typing import Any

from coord._client.leases.declarations import Stage
from tests.simulation.recipes.simulator.scenario import Scenario
from tests.simulation.recipes.simulator.world import Program, SimCancelled, SimClient


class SimOwner:
    """A client, as a recipe's api knows it; it runs one background task."""

    def __init__(self, client: SimClient) -> None:
        self._client = client
        self._backend = client.backend
        self.timeout = None
        self._program: Program | None = None

    def _background(self, program: Any, *, name: str) -> Any:
        """Run the program."""
        self._program = self._client.start(program(self._backend))
        return self

    async def stop(self, *, timeout: float | None = None) -> None:
        """End it."""
        if self._program is not None:
            self._program.interrupt = SimCancelled()
            self._program.wake()


class KeptScenario(Scenario):
    """One run with declared keys and followers."""

    step_limit = 8000
    settle_seconds = 90.0

    @abstractmethod
    def up_to_date(self, alive: list[SimClient]) -> bool:
        """Everybody of these clients who follows has seen the present."""

    def settled(self) -> bool:
        """Nothing can change any more, renewals apart."""
        world, now = self.world, self.world.clock.now()
        if any(message.late or message.write for message in world.net.messages):
            return False
        leases = set(world.server.machine.lessor.ids())
        alive = [client for client in world.clients if not client.crashed and not client.closing]
        if any(client.stopped or now < client.cut_until or not _rests(client, leases) for client in alive):
            return False
        dead = {client.index + 1 for client in world.clients if client not in alive}
        if any(lease >> 32 in dead for lease in leases):
            return False
        return self.up_to_date([client for client in alive if not all(each.over for each in client.programs)])


def _rests(client: SimClient, leases: set[int]) -> bool:
    """Its keeper has nothing to do but to renew leases that exist."""
    declarations = client.keeper.declarations
    return all(
        each.stage is Stage.KEPT and each.lease in leases and not each.may_be_overwritten for each in declarations
    )
