"""Callers that keep calling through the faults of a run, and the check that all clients then make progress again."""

import itertools
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from tests.simulation.recipes.simulator.world import Program, SimClient, SimWorld, Violation

RECOVERY_SECONDS: Final = 120.0
"""Covers the leases of dead holders, late requests, and enough acquisitions that no client loses all by chance."""

MIN_CALLS: Final = 60
"""The load lasts for this many calls after the faults, so that anything that each call leaves behind adds up."""

type Call = Callable[[], Awaitable[object]]
"""A true result is a success."""


class Load:
    """The callers of one run. They stop once every client has had `successes` with calls begun after the faults."""

    def __init__(self, world: SimWorld) -> None:
        self._world = world
        self.callers: list[Program] = []
        self.successes = 1
        self._faults_ended = math.inf
        self._calls = 0
        self._served: Counter[SimClient] = Counter()

    def add(self, client: SimClient, call: Call) -> None:
        """Start a caller that repeats `call` without a pause."""
        self.callers.append(client.start(self._repeat(client, call)))

    def add_arrivals(self, client: SimClient, calls: Sequence[Call], *, per_second: float) -> None:
        """Start the `calls` in rotation at random times, regardless of whether earlier ones have returned."""
        self.callers.append(client.start(self._arrive(client, calls, per_second)))

    async def _repeat(self, client: SimClient, call: Call) -> None:
        while self._continues():
            await self._call(client, call)

    async def _arrive(self, client: SimClient, calls: Sequence[Call], per_second: float) -> None:
        rotation = itertools.cycle(calls)
        while self._continues():
            gap = -math.log((1 + self._world.choices.number(1000)) / 1000) / per_second
            await client.backend.sleep(until=client.backend.now() + gap)
            client.start(self._call(client, next(rotation)))

    async def _call(self, client: SimClient, call: Call) -> None:
        counts = self._faults_ended < math.inf
        if await call() and counts:
            self._served[client] += 1
        self._calls += counts

    def _continues(self) -> bool:
        return self._calls < MIN_CALLS or bool(self._starved())

    def _starved(self) -> set[SimClient]:
        calling = {caller.client for caller in self.callers if not caller.over and not caller.client.closing}
        return {client for client in calling if self._served[client] < self.successes}

    def check(self) -> None:
        """Check the progress after a step.

        Raises:
            Violation: If a client has not succeeded in time.
        """
        now = self._world.clock.now()
        if self._faults_ended == math.inf and self._world.faults_ended:
            self._faults_ended = now

        if now > self._faults_ended + RECOVERY_SECONDS and (starved := self._starved()):
            served = dict(sorted((client.index, self._served[client]) for client in starved))
            raise Violation(
                f"no progress in {self._calls} calls: expected {self.successes} successes per client, got {served}"
            )
