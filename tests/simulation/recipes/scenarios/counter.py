"""A counter in the simulator: many change one number at the same time.

1. Every change of the number is that of one call, and no call changes it twice, whatever is lost, repeated or late.
2. A call that returns a value made the number that; one that raised something known never changes it.
3. In the end the number is what it began with and the changes that were made, and no receipt stays behind.
"""

from __future__ import annotations

import itertools
import random
from dataclasses import dataclass
from typing import Any

from coord._core.model import WatchEvent
from coord.errors import CallTimeout, OutcomeUnknown
from coord.recipes.counter import SharedNumber
from tests.simulation.recipes.simulator.choices import Choices, RandomChoices
from tests.simulation.recipes.simulator.scenario import Scenario
from tests.simulation.recipes.simulator.world import Faults, SimCancelled, SimClient, Violation

KEY = b"coord/counters/N"
RECEIPTS = KEY + b"/by"
START = 7


@dataclass(frozen=True, slots=True)
class Shape:
    """How large a scenario is.

    Attributes:
        programs: programs of each client, which share an object.
        calls: how often each changes the number.
        retrier: seconds for which a call is tried.
        swaps: True if they compare and set what they had read, instead of adding.
    """

    programs: tuple[int, ...] = (1, 1)
    calls: int = 2
    retrier: float = 10.0
    swaps: bool = False


class CounterScenario(Scenario):
    """One run; `entered` has what the number became by each call that was answered."""

    def __init__(self, choices: Choices, shape: Shape, *, faults: Faults | None = None, budget: int = 0) -> None:
        super().__init__(choices, faults=faults, budget=budget)
        self.shape = shape
        self._value = START
        self._steps = itertools.count(1)
        self._made: dict[
            int, int
        ] = {}  # what the number became by the call that adds so much: each adds another number
        self._never: set[int] = set()  # what calls add that were told that it is not done
        self.world.server.listeners.append(self._hear)
        for programs in shape.programs:
            client = self.world.add_client()
            number = SharedNumber(client.backend, KEY, RECEIPTS, START)
            for _ in range(programs):
                client.start(self._count(client, number))

    # --- what programs do

    async def _count(self, client: SimClient, number: SharedNumber) -> None:
        backend, shape = client.backend, self.shape
        for _ in range(shape.calls):
            by = 2 ** next(self._steps)
            deadline = backend.now() + shape.retrier
            try:
                told = await self._change(number, by, deadline)
            except CallTimeout:
                self._is_not_done(by)
            except OutcomeUnknown:
                self.timeouts += 1
            else:
                self._is_done(by, told)

    async def _change(self, number: SharedNumber, by: int, deadline: float) -> int | None:
        if not self.shape.swaps:
            return (await number.change(lambda value: value + by, deadline)).value
        read = await number.get(deadline)
        found = await number.change(lambda value: read + by if value == read else None, deadline)
        return found.value if found.changed else None

    # --- what must be true

    def check(self) -> None:
        """Let go of what cancelled programs had: the traceback of a cancellation knows it."""
        for program in self.world.programs:
            error: BaseException | None = program.error if isinstance(program.error, SimCancelled) else None
            while error is not None:
                error.__traceback__ = None
                error = error.__context__

    def _is_done(self, by: int, told: int | None) -> None:
        if told is None:
            self._is_not_done(by)
            return
        if self._made.get(by) != told:
            raise Violation(f"a call was told {told}, and made {self._made.get(by)}")
        self.entered.append(told)

    def _is_not_done(self, by: int) -> None:
        self.timeouts += 1
        self._never.add(by)
        if by in self._made:
            raise Violation(f"{by} was added, and its caller was told that it was not")

    def _hear(self, _revision: int, events: list[WatchEvent]) -> None:
        for event in events:
            if event.item.key != KEY:
                continue
            before, self._value = self._value, int(event.item.value)
            by = self._value - before
            if by <= 0 or by & (by - 1) or by in self._made:
                raise Violation(f"{before} became {self._value}, which is no call's or one's second change")
            if by in self._never:
                raise Violation(f"{by} was added after its caller was told that it was not")
            self._made[by] = self._value

    def finish(self) -> None:
        """All that was made is in it."""
        if self._value != START + sum(self._made):
            raise Violation(f"the number is {self._value} after {self._made}")

    @property
    def left_behind(self) -> list[bytes]:
        """Receipts."""
        return self.world.server.keys(RECEIPTS)


def build(seed: int, **changes: Any) -> CounterScenario:
    """The counter under the shape and the faults that belong to this seed."""
    chance = random.Random(~seed)
    shape = Shape(
        programs=chance.choice(((1, 1), (2, 1), (1, 1, 1), (2,))),
        calls=chance.choice((2, 3, 4)),
        retrier=chance.choice((1.0, 10.0, 30.0)),
        swaps=chance.random() < 0.25,
    )
    faults = Faults(revoke=chance.choice((0, 0, 2)))
    return CounterScenario(RandomChoices(seed), shape, faults=faults, budget=chance.randrange(6), **changes)
