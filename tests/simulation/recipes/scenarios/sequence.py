"""A sequence in the simulator: many take ids at the same time.

1. No id is given twice, whatever is lost, repeated or late.
2. Whoever reserves one at a time gets a larger id than everybody who had got one before it asked.
3. The ids of one object only grow.
4. What was given was reserved in the store, and ids begin with the first one.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Any

from coord.errors import CallTimeout
from coord.ops import Get
from coord.recipes.sequence import IdAllocator, sequence_key
from tests.simulation.recipes.simulator.choices import Choices, RandomChoices
from tests.simulation.recipes.simulator.scenario import Scenario
from tests.simulation.recipes.simulator.world import Faults, SimClient, Violation

NAME = b"N"
START = 5


@dataclass(frozen=True, slots=True)
class Shape:
    """How large a scenario is.

    Attributes:
        programs: programs of each client, which share an object.
        calls: how often each takes ids.
        blocks: how many ids the programs take at a time, in turn.
        retrier: seconds for which a call is tried.
    """

    programs: tuple[int, ...] = (1, 1)
    calls: int = 3
    blocks: tuple[int, ...] = (1,)
    retrier: float = 10.0


class SequenceScenario(Scenario):
    """One run; `entered` has the ids that were given."""

    def __init__(self, choices: Choices, shape: Shape, *, faults: Faults | None = None, budget: int = 0) -> None:
        super().__init__(choices, faults=faults, budget=budget)
        self.shape = shape
        self._given: set[int] = set()
        for number, programs in enumerate(shape.programs):
            client = self.world.add_client()
            blocks = IdAllocator(client.backend, NAME, START, b"%d" % number)
            for position in range(programs):
                client.start(self._take(client, blocks, shape.blocks[(number + position) % len(shape.blocks)]))

    async def _take(self, client: SimClient, blocks: IdAllocator, size: int) -> None:
        backend = client.backend
        for _ in range(self.shape.calls):
            highest = max(self._given, default=0)
            try:
                ids = await blocks.reserve(size, backend.now() + self.shape.retrier)
            except CallTimeout:
                self.timeouts += 1
                continue
            self._check_ids(ids, size, highest)

    def _check_ids(self, ids: range, size: int, highest: int) -> None:
        if len(ids) != size or ids[0] < START:
            raise Violation(f"{size} were asked for, and {ids} are given")
        if ids[0] <= highest:
            raise Violation(f"{ids} are given after {highest}")
        if self._given.intersection(ids):
            raise Violation(f"{ids} are given twice")
        stored = self.world.server.range(Get(sequence_key(NAME))).first
        if stored is None or int(stored.value) < ids[-1]:
            raise Violation(f"{ids} are given and not reserved")
        self._given.update(ids)
        self.entered.extend(ids)


def build(seed: int, **changes: Any) -> SequenceScenario:
    """The sequence under the shape and the faults that belong to this seed."""
    chance = random.Random(~seed)
    shape = Shape(
        programs=chance.choice(((1, 1), (2, 1), (1, 1, 1), (2, 2))),
        calls=chance.choice((2, 3, 4)),
        blocks=chance.choice(((1,), (1,), (10,), (1, 3))),
        retrier=chance.choice((1.0, 10.0, 30.0)),
    )
    return SequenceScenario(RandomChoices(seed), shape, budget=chance.randrange(6), **changes)
