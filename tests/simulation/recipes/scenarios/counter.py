"""Simulates concurrent updates of a counter, which may have a bound and a TTL.

1. Every change belongs to one call, and no call changes the value twice.
2. A call returns the value that it produced. A call that reports a definite failure is never applied.
3. Until the period ends, the stored keys add up to all applied changes, however they are folded and whenever their
   leases expire. No period starts before the previous one has ended.
4. No receipt is left.
"""

from __future__ import annotations

import itertools
import math
import random
from dataclasses import dataclass

from coord._core.model import EventKind, WatchEvent
from coord.errors import CallTimeout, OutcomeUnknown, OutOfBounds
from coord.recipes._base.exactly_once.change_log import SECOND
from coord.recipes.counter import Bounds, CounterOptions, StoredCounter
from tests.simulation.recipes.simulator.choices import Choices, RandomChoices
from tests.simulation.recipes.simulator.scenario import Scenario
from tests.simulation.recipes.simulator.world import BROKEN_CONNECTIONS, Faults, SimCancelled, SimClient, Violation

KEY = b"coord/counters/N"
RECEIPTS = b"coord/counters/!receipts"
START = 7


@dataclass(frozen=True, slots=True)
class Shape:
    """The parameters of a scenario.

    Attributes:
        programs: Number of coroutines of each client.
        calls: Updates per coroutine.
        call_timeout: Timeout of a call.
        swaps: Every how many calls use compare-and-swap; 0 for none.
        maximum: The upper bound.
        ttl: The length of a period.
        rest: Seconds between calls.
    """

    programs: tuple[int, ...] = (1, 1)
    calls: int = 2
    call_timeout: float = 10.0
    swaps: int = 0
    maximum: int | None = None
    ttl: float | None = None
    rest: float = 0.0


class EagerCounter(StoredCounter):
    """Takes every path within a short run."""

    fold_after = 2
    bare_after = 1
    long_lease = 5.0


class CounterScenario(Scenario):
    """One run. `entered` holds the result of each successful call."""

    def __init__(self, choices: Choices, shape: Shape, *, faults: Faults | None = None, budget: int = 0) -> None:
        super().__init__(choices, faults=faults, budget=budget)
        self.shape = shape
        self._value = START
        self._ends = math.inf  # the end of the period
        self._stored: dict[bytes, int] = {}  # the base and the changes, oldest first
        self._steps = itertools.count(1)
        self._made: dict[int, int | None] = {}  # results by increment, which is unique to each call; None if rejected
        self._never: set[int] = set()  # increments of calls that reported a definite failure

        self.world.server.listeners.append(self._on_commit)
        options = CounterOptions(START, Bounds(None, shape.maximum), shape.ttl)

        for programs in shape.programs:
            client = self.world.add_client()
            for _ in range(programs):
                client.start(self.count(client, EagerCounter(client.backend, b"N", options, self.world.clock.now)))

    async def count(self, client: SimClient, counter: StoredCounter) -> int:
        backend = client.backend
        shape = self.shape
        added = 0
        for _ in range(shape.calls):
            step = next(self._steps)

            # Each call adds another power of two, so a change identifies its call.
            by = 2**step
            deadline = backend.now() + shape.call_timeout

            try:
                if shape.swaps and step % shape.swaps == 0:
                    reported = await counter.swap(by.__add__, deadline)
                else:
                    reported = await counter.add(by, deadline)
            except (CallTimeout, OutOfBounds):
                self._check_not_applied(by)
            except OutcomeUnknown:
                self.timeouts += 1
            else:
                if self._made.get(by) != reported:
                    raise Violation(f"a call returned {reported}; expected {self._made.get(by)}")
                self.entered.append(reported)
                added += 1

            await backend.sleep(until=backend.now() + shape.rest)
        return added

    def check(self) -> None:
        """Release the objects that the tracebacks of cancelled coroutines keep alive."""
        for program in self.world.programs:
            error: BaseException | None = program.error if isinstance(program.error, SimCancelled) else None
            while error is not None:
                error.__traceback__ = None
                error = error.__context__

    def _check_not_applied(self, by: int) -> None:
        self.timeouts += 1
        self._never.add(by)
        if self._made.get(by) is not None:
            raise Violation(f"{by} was added, but its call reported that it was not")

    def _on_commit(self, _revision: int, events: list[WatchEvent]) -> None:
        is_update = any(event.item.key.startswith(RECEIPTS) for event in events)  # a fold has no receipt
        for event in events:
            key = event.item.key
            fields = event.item.value.split()
            if not key.startswith(KEY):
                continue

            if event.kind is EventKind.DELETE:
                del self._stored[key]
            elif key != KEY:
                self._stored[key] = int(fields[0])
                self._add(self._stored[key])
            else:
                self._stored[key] = int(fields[-1])
                ends = int(fields[0].partition(b":")[2]) / SECOND if len(fields) > 1 else math.inf
                if ends != self._ends or event.item.version == 1:
                    self._restart(ends)
                if is_update:
                    self._add(self._stored[key] - self._value)

        if self.world.clock.now() < self._ends and (stored := self._sum()) != self._value:
            raise Violation(f"the keys add up to {stored} instead of {self._value}")

    def _restart(self, ends: float) -> None:
        if math.inf > self._ends > self.world.clock.now():
            raise Violation("the counter was reset before the end of its period")
        self._value = START
        self._ends = ends

    def _add(self, by: int) -> None:
        if by <= 0 or by & (by - 1) or by in self._made:
            raise Violation(f"{by} was added to {self._value}, but no call requested it, or it was applied twice")
        if by in self._never and self._fits(self._value + by):
            raise Violation(f"{by} was added after its call reported that it was not")

        self._made[by] = None
        if self._fits(self._value + by):
            self._value = self._made[by] = self._value + by

    def _fits(self, value: int) -> bool:
        return self.shape.maximum is None or value <= self.shape.maximum

    def _sum(self) -> int:
        value = self._stored.get(KEY, START)
        for key, by in self._stored.items():
            if key != KEY and self._fits(value + by):
                value += by
        return value

    @property
    def left_behind(self) -> list[bytes]:
        """Return the remaining receipts."""
        return self.world.server.keys(RECEIPTS)


def build(seed: int) -> CounterScenario:
    """Return the scenario for a seed."""
    chance = random.Random(~seed)
    ttl = chance.choice((None, None, 3.0, 12.0))
    shape = Shape(
        programs=chance.choice(((1, 1), (2, 1), (1, 1, 1), (2,))),
        calls=chance.choice((2, 3, 4)),
        call_timeout=chance.choice((1.0, 10.0, 30.0)),
        swaps=chance.choice((0, 0, 1, 3)),
        maximum=chance.choice((None, None, 100)),
        ttl=ttl,
        rest=0.0 if ttl is None else chance.choice((0.0, 1.0, 4.0)),
    )
    faults = chance.choice((Faults(), Faults(revoke=2), BROKEN_CONNECTIONS))
    return CounterScenario(RandomChoices(seed), shape, faults=faults, budget=chance.randrange(6))
