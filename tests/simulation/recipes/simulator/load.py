"""Callers that keep calling through the faults of a run, and the check that all clients then make progress again."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import Final

from tests.simulation.recipes.simulator.world import Program, SimClient, SimWorld, Violation

RECOVERY_SECONDS: Final = 120.0
"""Covers the leases of dead holders, late requests, and enough acquisitions that no client loses all by chance."""

MIN_CALLS: Final = 60
"""The load lasts for this many calls after the faults, so that anything that each call leaves behind adds up."""


class Load:
    """The callers of one run. They stop once every client has succeeded with a call that began after the faults."""

    def __init__(self, world: SimWorld) -> None:
        self._world = world
        self.callers: list[Program] = []
        self._faults_ended = math.inf
        self._calls = 0
        self._served: set[SimClient] = set()

    def add(self, client: SimClient, call: Callable[[], Awaitable[object]]) -> None:
        """Start a caller that repeats `call` without a pause. A true result is a success."""
        self.callers.append(client.start(self._repeat(client, call)))

    async def _repeat(self, client: SimClient, call: Callable[[], Awaitable[object]]) -> None:
        while self._calls < MIN_CALLS or self._starved():
            counts = self._faults_ended < math.inf
            if await call() and counts:
                self._served.add(client)
            self._calls += counts

    def _starved(self) -> set[SimClient]:
        return {each.client for each in self.callers if not each.over and not each.client.closing} - self._served

    def check(self) -> None:
        """Check the progress after a step.

        Raises:
            Violation: If a client has not succeeded in time.
        """
        now = self._world.clock.now()
        if self._faults_ended == math.inf and self._world.faults_ended:
            self._faults_ended = now
        if now > self._faults_ended + RECOVERY_SECONDS and (starved := self._starved()):
            raise Violation(f"no progress for clients {sorted(each.index for each in starved)} in {self._calls} calls")
