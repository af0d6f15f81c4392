"""Simulates a rate limit whose clients have skewed and jumping wall clocks.

1. No interval grants more than ``burst + rate * (length + skew)`` tokens, counted from when they were requested.
2. No caller proceeds before its tokens are available.
3. A rejected call consumes no tokens, unless a response was lost.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from coord._core.model import KeyValue, WatchEvent
from coord.errors import CallTimeout
from coord.recipes._base.keys import own_range
from coord.recipes.rate_limit import SECOND, BucketState, Rate, TokenBucket, parse_state
from tests.simulation.recipes.simulator.choices import Choices, RandomChoices
from tests.simulation.recipes.simulator.scenario import Scenario
from tests.simulation.recipes.simulator.world import Faults, SimClient, Violation

NAME = b"N"
EPOCH = 1_000_000.0
"""The Unix time at the start of a run."""

PLAIN = Rate(2.0, 3)

EDGE = 1e-3
"""Tolerance for rounding errors, in seconds."""


@dataclass(frozen=True, slots=True)
class Shape:
    """The parameters of a scenario.

    Attributes:
        skews: The error of each client's wall clock.
        jumps: Clock jumps, as (client, time, seconds).
        calls: Calls per client.
        sizes: Tokens per call, used in rotation.
        rest: Seconds between calls.
        rate: The rate and burst.
        call_timeout: Timeout of a call, if any.
    """

    skews: tuple[float, ...] = (0.0, 0.0)
    jumps: tuple[tuple[int, float, float], ...] = ()
    calls: int = 4
    sizes: tuple[int, ...] = (1,)
    rest: float = 0.0
    rate: Rate = PLAIN
    call_timeout: float | None = None


class Grant(NamedTuple):
    """A number of tokens and the time at which they are available."""

    ready: float
    tokens: int


class Asked(TokenBucket):
    """A bucket that records when it computed each state."""

    now: Callable[[], float]
    asked: dict[BucketState, float]

    def state_after(self, seen: KeyValue | None, tokens: int, writer: str) -> BucketState:
        """See `TokenBucket.state_after`."""
        state = super().state_after(seen, tokens, writer)
        self.asked.setdefault(state, self.now())
        return state


class RateLimitScenario(Scenario):
    """One run. `entered` holds the time at which each call proceeded."""

    def __init__(self, choices: Choices, shape: Shape, *, faults: Faults | None = None, budget: int = 0) -> None:
        super().__init__(choices, faults=faults, budget=budget)
        self.shape = shape
        self._budget = budget
        self._grants: list[Grant] = []
        self._asked: dict[BucketState, float] = {}
        self._ready: dict[str, float] = {}  # when each call's tokens are available
        self.world.server.listeners.append(self._hear)
        for skew in shape.skews:
            client = self.world.add_client()
            client.start(self._use(client, skew))

    @property
    def skew(self) -> float:
        """The largest difference between wall clocks, including jumps."""
        shown = []
        for number, skew in enumerate(self.shape.skews):
            shown.append(skew)
            for who, _, by in self.shape.jumps:
                if who == number:
                    shown.append(shown[-1] + by)
        return max(shown) - min(shown)

    def _wall(self, client: SimClient, skew: float) -> float:
        now = self.world.clock.now()
        jumped = sum(by for number, when, by in self.shape.jumps if number == client.index and now >= when)
        return EPOCH + now + skew + jumped

    async def _use(self, client: SimClient, skew: float) -> None:
        backend, shape = client.backend, self.shape
        salt = f"{client.index}"
        bucket = Asked(backend, NAME, shape.rate, lambda: self._wall(client, skew), salt)
        bucket.now, bucket.asked = self.world.clock.now, self._asked
        for number in range(1, shape.calls + 1):
            deadline = None if shape.call_timeout is None else backend.now() + shape.call_timeout
            try:
                taken = await bucket.take(self._size(number), deadline)
            except CallTimeout:
                self.timeouts += 1
                continue
            if taken.granted:
                await backend.sleep(until=taken.ready)
                self._passes(f"{salt}-{number}")
            else:
                self.timeouts += 1
                if f"{salt}-{number}" in self._ready and not self._lost_any:
                    raise Violation("a rejected call consumed tokens")
            await backend.sleep(until=backend.now() + shape.rest)

    @property
    def _lost_any(self) -> bool:
        """Whether a response may have been lost."""
        return self.world.budget < self._budget or self.world.interfere is not None

    def _size(self, number: int) -> int:
        return self.shape.sizes[number % len(self.shape.sizes)]

    def _hear(self, _revision: int, events: list[WatchEvent]) -> None:
        for event in events:
            if event.item.key != own_range(b"rate-limits", NAME):
                continue
            state, room = parse_state(event.item), self.shape.rate.fill_time
            if state.writer in self._ready and not self._lost_any:
                raise Violation(f"the call {state.writer} took twice")
            wait = max(0, state.full_at - state.clock - room) / SECOND
            tokens = self._size(int(state.writer.partition("-")[2]))
            self._ready[state.writer] = self._asked[state] + wait
            self._grants.append(Grant(self._ready[state.writer], tokens))

    def _passes(self, call: str) -> None:
        now = self.world.clock.now()
        ready = self._ready.get(call)
        if ready is None:
            raise Violation(f"the call {call} passed without tokens")
        if now < ready - EDGE:
            raise Violation(f"the call {call} passed at {now}, and its tokens are there at {ready}")
        self.entered.append(now)

    def finish(self) -> None:
        """Check that no interval granted too many tokens."""
        grants, rate = sorted(self._grants), self.shape.rate
        for first in range(len(grants)):
            tokens = 0
            for last in range(first, len(grants)):
                tokens += grants[last].tokens
                length = grants[last].ready - grants[first].ready + self.skew + EDGE
                if tokens > rate.burst + rate.per_second * length:
                    raise Violation(f"{tokens} tokens in {length} s")


def build(seed: int) -> RateLimitScenario:
    """Return the scenario for a seed."""
    chance = random.Random(~seed)
    clients = chance.choice((2, 2, 3))
    jumps = [(chance.randrange(clients), chance.uniform(0, 10), chance.choice((-10.0, 0.7, 3.0, 40.0)))]
    shape = Shape(
        skews=tuple(chance.choice((0.0, 0.0, -0.4, 1.5, 12.0)) for _ in range(clients)),
        jumps=tuple(jumps[: chance.choice((0, 0, 1))]),
        calls=chance.choice((4, 5, 7)),
        sizes=chance.choice(((1,), (1,), (1, 3), (2,))),
        rest=chance.choice((0.0, 0.0, 0.3, 3.0)),
        rate=chance.choice((Rate(2.0, 3), Rate(0.5, 3), Rate(7.3, 5))),
        call_timeout=chance.choice((None, None, 2.0, 20.0)),
    )
    return RateLimitScenario(RandomChoices(seed), shape, budget=chance.randrange(6))
