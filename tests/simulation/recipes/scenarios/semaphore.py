"""Simulates a semaphore: a limited number of holders, in request order, while the limit changes.

In addition to the invariants of `tests.simulation.recipes.scenarios.contention`, no client waits while a permit is
free, and a release wakes at most one waiter that needs to check, unless the limit was lowered.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass

from coord.errors import CallTimeout, UsageError
from coord.ops import Get
from coord.recipes._base.guard import GuardBase
from coord.recipes._base.keys import permit_count_of, permits_of
from coord.recipes._base.retry import Retrier
from coord.recipes._base.wait_queue import QueueRules, permit_rules
from coord.recipes.locks.semaphore import PermitQueue
from tests.simulation.recipes.scenarios.contention import NAME, Contention, stands_in_line
from tests.simulation.recipes.simulator.choices import Choices, RandomChoices
from tests.simulation.recipes.simulator.world import Faults, SimClient, Violation

LANE = permit_rules(NAME)
PLACES = permits_of(NAME) + b"/"
COUNT = permit_count_of(NAME)


@dataclass(frozen=True, slots=True)
class Shape:
    """The parameters of a scenario.

    Attributes:
        programs: Number of coroutines per client.
        permits: Initial number of permits.
        resized: Number of permits after resizing, or 0 for no resize.
        cycles: Acquisitions per coroutine.
        hold: Seconds for which the lock is held.
        limit: Acquire timeout in seconds; None waits forever and 0 does not wait.
    """

    programs: tuple[int, ...] = (1, 1, 1)
    permits: int = 2
    resized: int = 0
    cycles: int = 1
    hold: float = 1.0
    limit: float | None = None


class SemaphoreScenario(Contention):
    """One run of coroutines that acquire and release permits, and optionally one that resizes the semaphore."""

    def __init__(self, choices: Choices, shape: Shape, *, faults: Faults | None = None, budget: int = 0) -> None:
        super().__init__(choices, faults=faults, budget=budget)
        self.shape = shape
        self.world.idle_checks.append(self._no_permit_is_free)
        for programs in shape.programs:
            client = self.world.add_client()
            for _ in range(programs):
                client.start(self._program(client))
        if shape.resized:
            client = self.world.add_client()
            client.start(self._resize(client))

    async def _program(self, client: SimClient) -> int:
        shape, line = self.shape, PermitQueue(client.backend, NAME, self.shape.permits)
        try:
            return await self.take_turns(client, line.take, cycles=shape.cycles, hold=shape.hold, limit=shape.limit)
        except UsageError:
            if not shape.resized:
                raise
            return 0  # The request, or its retry, used the old permit count.

    async def _resize(self, client: SimClient) -> None:
        backend = client.backend
        await backend.sleep(until=backend.now() + 0.5)
        try:
            await Retrier(backend, backend.now() + 30.0).overwrite(permit_count_of(NAME), b"%d" % self.shape.resized)
        except CallTimeout:
            return

    # --- what must be true

    @property
    def _stored(self) -> int:
        found = self.world.server.range(Get(COUNT)).first
        return self.shape.permits if found is None else int(found.value)

    def lane_of(self, key: bytes) -> QueueRules:
        """Return the semaphore's queue."""
        return LANE

    def too_many(self, owners: Sequence[GuardBase]) -> bool:
        """Holders must not exceed the permit count, either now or when they entered."""
        return len(owners) > max(self.shape.permits, self.shape.resized)

    def goes_first(self, guard: GuardBase, earlier: Sequence[bytes]) -> bool:
        """A waiter is blocked by as many earlier keys as there are permits."""
        return len(earlier) >= max(self.shape.permits, self.shape.resized)

    def overtook(self, guard: GuardBase) -> bool:
        """Concurrent holders may enter in any order."""
        return False

    def marks(self, guard: GuardBase) -> dict[bytes, int]:
        """Holders write concurrently, in no particular order."""
        return {}

    def may_wake_together(self, places: Sequence[bytes]) -> bool:
        """At most one of the waiters that are still blocked may be woken."""
        return bool(self.shape.resized) or sum(self._ahead(key) >= self._stored - 1 for key in places) < 2

    def _ahead(self, key: bytes) -> int:
        server = self.world.server
        created = server.create_revision(key)
        return sum(server.create_revision(other) < created for other in server.keys(PLACES))

    def _behind_the_mute(self, key: bytes) -> bool:
        """The waiter directly ahead is unreachable, so it blocks this one until its lease expires, but no longer."""
        server, created = self.world.server, self.world.server.create_revision(key)
        ahead = [other for other in server.keys(PLACES) if server.create_revision(other) < created]
        if not ahead:
            return False
        before = max(ahead, key=server.create_revision)
        lease = int(before.removeprefix(PLACES).partition(b"-")[0], 16)
        client = self.world.clients[(lease >> 32) - 1]
        return client.crashed or client.stopped or client.closing or self.world.clock.now() < client.cut_until

    def _no_permit_is_free(self) -> None:
        server, now = self.world.server, self.world.clock.now()
        for client in self.world.clients:
            if client.stopped or now < client.cut_until:
                continue
            watched = {watcher.spec.key for watcher in client.backend.hub.watchers.values()}
            for ticket in client.keeper.tickets:
                waits = stands_in_line(ticket) and ticket.key in watched
                if not waits or not server.create_revision(ticket.key) or self._behind_the_mute(ticket.key):
                    continue
                if self._ahead(ticket.key) < self._stored:
                    raise Violation(f"{ticket.key!r} waits although a permit is free")

    @property
    def left_behind(self) -> list[bytes]:
        """Return the queue entries. The permit count remains stored."""
        return self.world.server.keys(PLACES)


def build(seed: int) -> SemaphoreScenario:
    """Return the scenario for a seed."""
    chance = random.Random(~seed)
    shape = Shape(
        programs=chance.choice(((1, 1, 1), (2, 1), (1, 1, 1, 1), (3,), (2, 2), (1, 1, 1, 1, 1))),
        permits=chance.choice((1, 2, 2, 3)),
        resized=chance.choice((0, 0, 1, 2, 4)),
        cycles=chance.choice((1, 1, 2)),
        hold=chance.choice((0.0, 1.0, 1.0, 12.0)),
        limit=chance.choice((None, None, None, 3.0, 30.0, 0)),
    )
    faults = Faults(revoke=chance.choice((0, 0, 2)))
    return SemaphoreScenario(RandomChoices(seed), shape, faults=faults, budget=chance.randrange(6))
