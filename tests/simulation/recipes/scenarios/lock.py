"""Simulates a lock: one owner at a time, in request order.

The invariants are listed in `tests.simulation.recipes.scenarios.contention`.
"""

from __future__ import annotations

import random
from dataclasses import dataclass

from coord.recipes._base.ownership.wait_queue import WaitQueue, lock_rules
from tests.simulation.recipes.scenarios.contention import NAME, Contention
from tests.simulation.recipes.simulator.choices import Choices, RandomChoices
from tests.simulation.recipes.simulator.world import Faults, SimClient


@dataclass(frozen=True, slots=True)
class Shape:
    """The parameters of a scenario.

    Attributes:
        programs: Number of coroutines per client.
        cycles: Acquisitions per coroutine.
        hold: Seconds for which the lock is held.
        limit: Acquire timeout in seconds; None waits forever and 0 does not wait.
    """

    programs: tuple[int, ...] = (1, 1, 1)
    cycles: int = 1
    hold: float = 1.0
    limit: float | None = None


class LockScenario(Contention):
    """One run of coroutines that acquire and release one lock."""

    def __init__(self, choices: Choices, shape: Shape, *, faults: Faults | None = None, budget: int = 0) -> None:
        super().__init__(choices, faults=faults, budget=budget)
        self.shape = shape
        for programs in shape.programs:
            client = self.world.add_client()
            for _ in range(programs):
                client.start(self.contend(client))

    async def contend(self, client: SimClient) -> int:
        """Acquire, write and release repeatedly. Return the number of acquisitions."""
        shape, line = self.shape, WaitQueue(client.backend, lock_rules(NAME))
        return await self.take_turns(client, line.take, cycles=shape.cycles, hold=shape.hold, limit=shape.limit)


def build(seed: int) -> LockScenario:
    """Return the scenario for a seed."""
    chance = random.Random(~seed)
    shape = Shape(
        programs=chance.choice(((1, 1, 1), (1, 1), (2, 1), (1, 1, 1, 1), (2,))),
        cycles=chance.choice((1, 2, 3)),
        hold=chance.choice((0.0, 0.0, 1.0, 12.0)),
        limit=chance.choice((None, None, None, 3.0, 30.0, 0)),
    )
    faults = Faults(revoke=chance.choice((0, 0, 2)))
    return LockScenario(RandomChoices(seed), shape, faults=faults, budget=chance.randrange(6))
