"""Simulates concurrent updates of a counter, which may have a bound and a TTL.

1. Every change belongs to one call or to several of one client, and no call changes the value twice.
2. A call returns the value that it produced, and the calls of one change agree on their order. A call that reports a
   definite failure is never applied, and one that is rejected did not fit a value that the counter had meanwhile.
3. Until the period ends, the stored keys add up to all applied changes, however they are folded and whenever their
   leases expire. No period starts before the previous one has ended.
4. No receipt is left.
"""

import itertools
import math
import random
from dataclasses import dataclass
from typing import NamedTuple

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
        hurried: Every how many calls have a tenth of the timeout; 0 for none.
    """

    programs: tuple[int, ...] = (1, 1)
    calls: int = 2
    call_timeout: float = 10.0
    swaps: int = 0
    maximum: int | None = None
    ttl: float | None = None
    rest: float = 0.0
    hurried: int = 0


class Change(NamedTuple):
    """An applied change: the value before it, the sum of its increments, and what its calls have seen of that sum."""

    before: int
    total: int
    seen: list[int]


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
        self._made: dict[int, Change] = {}  # by increment, which is unique to each call
        self._values = [START]  # each one that a call may have found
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
            is_hurried = shape.hurried and step % shape.hurried == 0
            deadline = backend.now() + shape.call_timeout / (10 if is_hurried else 1)
            found_from = len(self._values) - 1

            try:
                if shape.swaps and step % shape.swaps == 0:
                    reported = await counter.swap(by.__add__, deadline)
                else:
                    reported = await counter.add(by, deadline)
            except CallTimeout:
                self._check_not_applied(by)
            except OutOfBounds as error:
                self._check_not_applied(by)
                if self._fits(error.value + by) or error.value not in (START, *self._values[found_from:]):
                    raise Violation(f"{by} was rejected at {error.value}") from error
            except OutcomeUnknown:
                self.timeouts += 1
            else:
                self._check_result(by, reported)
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

    def _check_result(self, by: int, reported: int) -> None:
        if by not in self._made:
            raise Violation(f"a call returned {reported}, but {by} was not added")

        # The result includes the call's own increment, and those of the calls before it in the same change.
        change = self._made[by]
        own = reported - change.before
        in_order = all(own != other and own & other in (own, other) for other in change.seen)
        if not own & by or own & ~change.total or not in_order:
            raise Violation(f"a call returned {reported} for {by}, in {change}")
        change.seen.append(own)

    def _check_not_applied(self, by: int) -> None:
        self.timeouts += 1
        self._never.add(by)
        if by in self._made:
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

    def _add(self, total: int) -> None:
        increments = [2**bit for bit in range(total.bit_length()) if total >> bit & 1]
        if total <= 0 or any(by in self._made for by in increments):
            raise Violation(f"{total} was added to {self._value}, but no call requested it, or it was applied twice")
        if not self._fits(self._value + total):
            return
        if self._never.intersection(increments):
            raise Violation(f"{total} was added after one of its calls reported that it was not")

        self._made.update(dict.fromkeys(increments, Change(self._value, total, [])))
        self._value += total
        self._values.append(self._value)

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


def crowd(seed: int) -> CounterScenario:
    """Return a scenario whose calls are combined, with many cancellations and timeouts of their senders."""
    chance = random.Random(~seed)
    shape = Shape(
        programs=chance.choice(((6,), (5, 1), (4, 4))),
        calls=chance.choice((3, 5)),
        call_timeout=chance.choice((1.0, 3.0, 30.0)),
        swaps=chance.choice((0, 0, 7)),
        maximum=chance.choice((None, 2**14, 2**18 + 100)),
        ttl=chance.choice((None, None, 12.0)),
        hurried=chance.choice((0, 2, 3)),
    )
    faults = chance.choice((Faults(revoke=1), Faults(cancel=10, crash=0, close=0), Faults(delay=6), BROKEN_CONNECTIONS))
    scenario = CounterScenario(RandomChoices(seed), shape, faults=faults, budget=chance.randrange(8))
    scenario.caller_limit = 2 + seed % 2
    scenario.world.net.latency = chance.choice((0.0, 0.02, 0.1))
    scenario.world.spread_faults(steps=40)
    return scenario
