"""Simulates concurrent updates of a counter.

1. Every change belongs to one call, and no call changes the value twice.
2. A call returns the value that it produced. A call that reports a definite failure is never applied.
3. The final value is the initial value plus all applied changes, and no receipt is left.
"""

from __future__ import annotations

import itertools
import random
from dataclasses import dataclass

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
    """The parameters of a scenario.

    Attributes:
        programs: Number of coroutines of each client, which share one object.
        calls: Updates per coroutine.
        call_timeout: Timeout of a call.
    """

    programs: tuple[int, ...] = (1, 1)
    calls: int = 2
    call_timeout: float = 10.0
    swaps: bool = False


class CounterScenario(Scenario):
    """One run. `entered` holds the result of each successful call."""

    def __init__(self, choices: Choices, shape: Shape, *, faults: Faults | None = None, budget: int = 0) -> None:
        super().__init__(choices, faults=faults, budget=budget)
        self.shape = shape
        self._value = START
        self._steps = itertools.count(1)
        self._made: dict[int, int] = {}  # results by increment, which is unique to each call
        self._never: set[int] = set()  # increments of calls that reported a definite failure
        self.world.server.listeners.append(self._hear)
        for programs in shape.programs:
            client = self.world.add_client()
            number = SharedNumber(client.backend, KEY, RECEIPTS, START)
            for _ in range(programs):
                client.start(self._count(client, number))

    async def _count(self, client: SimClient, number: SharedNumber) -> None:
        backend, shape = client.backend, self.shape
        for _ in range(shape.calls):
            by = 2 ** next(self._steps)
            deadline = backend.now() + shape.call_timeout
            try:
                reported = await self._change(number, by, deadline)
            except CallTimeout:
                self._is_not_done(by)
            except OutcomeUnknown:
                self.timeouts += 1
            else:
                self._is_done(by, reported)

    async def _change(self, number: SharedNumber, by: int, deadline: float) -> int | None:
        if not self.shape.swaps:
            return (await number.change(lambda value: value + by, deadline)).value
        read = await number.get(deadline)
        found = await number.change(lambda value: read + by if value == read else None, deadline)
        return found.value if found.changed else None

    def check(self) -> None:
        """Release the objects that the tracebacks of cancelled coroutines keep alive."""
        for program in self.world.programs:
            error: BaseException | None = program.error if isinstance(program.error, SimCancelled) else None
            while error is not None:
                error.__traceback__ = None
                error = error.__context__

    def _is_done(self, by: int, reported: int | None) -> None:
        if reported is None:
            self._is_not_done(by)
            return
        if self._made.get(by) != reported:
            raise Violation(f"a call was told {reported}, and made {self._made.get(by)}")
        self.entered.append(reported)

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
        """Check that the value includes every applied change."""
        if self._value != START + sum(self._made):
            raise Violation(f"the number is {self._value} after {self._made}")

    @property
    def left_behind(self) -> list[bytes]:
        """Return the remaining receipts."""
        return self.world.server.keys(RECEIPTS)


def build(seed: int) -> CounterScenario:
    """Return the scenario for a seed."""
    chance = random.Random(~seed)
    shape = Shape(
        programs=chance.choice(((1, 1), (2, 1), (1, 1, 1), (2,))),
        calls=chance.choice((2, 3, 4)),
        call_timeout=chance.choice((1.0, 10.0, 30.0)),
        swaps=chance.random() < 0.25,
    )
    faults = Faults(revoke=chance.choice((0, 0, 2)))
    return CounterScenario(RandomChoices(seed), shape, faults=faults, budget=chance.randrange(6))
