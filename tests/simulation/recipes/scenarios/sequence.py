"""Simulates concurrent use of a sequence.

1. No ID is issued twice.
2. With a block size of 1, each ID is larger than all IDs issued before it was requested.
3. The IDs of one object increase.
4. Every issued ID was reserved in the store.
"""

from __future__ import annotations

import random
from dataclasses import dataclass

from coord.errors import CallTimeout
from coord.ops import Get
from coord.recipes._base.keys import own_range
from coord.recipes.sequence import AsyncIdSequence
from tests.simulation.recipes.simulator.choices import Choices, RandomChoices
from tests.simulation.recipes.simulator.scenario import Scenario
from tests.simulation.recipes.simulator.world import Faults, SimClient, Violation

NAME = b"N"
START = 5


@dataclass(frozen=True, slots=True)
class Shape:
    """The parameters of a scenario.

    Attributes:
        programs: Number of coroutines of each client, which share one object.
        calls: Calls per coroutine.
        blocks: Block sizes, used in rotation.
        call_timeout: Timeout of a call.
    """

    programs: tuple[int, ...] = (1, 1)
    calls: int = 3
    blocks: tuple[int, ...] = (1,)
    call_timeout: float = 10.0


class SequenceScenario(Scenario):
    """One run. `entered` holds the issued IDs."""

    def __init__(self, choices: Choices, shape: Shape, *, faults: Faults | None = None, budget: int = 0) -> None:
        super().__init__(choices, faults=faults, budget=budget)
        self.shape = shape
        self._given: set[int] = set()
        for number, programs in enumerate(shape.programs):
            client = self.world.add_client()
            blocks = AsyncIdSequence(client, NAME, start=START)
            blocks._salt = b"%d" % number
            for position in range(programs):
                client.start(self._take(client, blocks, shape.blocks[(number + position) % len(shape.blocks)]))

    async def _take(self, client: SimClient, blocks: AsyncIdSequence, size: int) -> None:
        for _ in range(self.shape.calls):
            highest = max(self._given, default=0)
            try:
                ids = await blocks._reserve(blocks._block(), size, blocks._retrier(self.shape.call_timeout))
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
        stored = self.world.server.range(Get(own_range(b"sequences", NAME))).first
        if stored is None or int(stored.value) < ids[-1]:
            raise Violation(f"{ids} are given and not reserved")
        self._given.update(ids)
        self.entered.extend(ids)


def build(seed: int) -> SequenceScenario:
    """Return the scenario for a seed."""
    chance = random.Random(~seed)
    shape = Shape(
        programs=chance.choice(((1, 1), (2, 1), (1, 1, 1), (2, 2))),
        calls=chance.choice((2, 3, 4)),
        blocks=chance.choice(((1,), (1,), (10,), (1, 3))),
        call_timeout=chance.choice((1.0, 10.0, 30.0)),
    )
    return SequenceScenario(RandomChoices(seed), shape, budget=chance.randrange(6))
