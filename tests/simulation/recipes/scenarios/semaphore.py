"""Simulates a semaphore whose callers have different limits and ask for different numbers of permits.

In addition to the invariants of `tests.simulation.recipes.scenarios.contention`, no client waits while its permits are
free and nobody ahead of it is waiting.
"""

import itertools
import json
import random
from collections.abc import Sequence
from dataclasses import dataclass

from coord._core.model import EventKind, WatchEvent
from coord.recipes._base.keys import permits_of
from coord.recipes._base.ownership.guard import GuardBase
from coord.recipes._base.ownership.wait_queue import QueueRules, permit_rules
from coord.recipes.locks.permits import Demand
from coord.recipes.locks.semaphore import LONG_QUEUE, MAX_WINDOW, PermitQueue
from tests.simulation.recipes.scenarios.contention import NAME, Contention, stands_in_line
from tests.simulation.recipes.simulator.choices import Choices, RandomChoices
from tests.simulation.recipes.simulator.world import Faults, SimClient, Violation

LANE = permit_rules(NAME)
PLACES = permits_of(NAME) + b"/"


@dataclass(frozen=True, slots=True)
class Shape:
    """The parameters of a scenario.

    Attributes:
        programs: Number of coroutines per client.
        demands: The limit and the number of permits of each coroutine, used in rotation.
        cycles: Acquisitions per coroutine.
        hold: Seconds for which the lock is held.
        limit: Acquire timeout in seconds; None waits forever and 0 does not wait.
    """

    programs: tuple[int, ...] = (1, 1, 1)
    demands: tuple[tuple[int, int], ...] = ((2, 1),)
    cycles: int = 1
    hold: float = 1.0
    limit: float | None = None


class SemaphoreScenario(Contention):
    """One run of coroutines that acquire and release permits."""

    def __init__(self, choices: Choices, shape: Shape, *, faults: Faults | None = None, budget: int = 0) -> None:
        super().__init__(choices, faults=faults, budget=budget)
        self.shape = shape
        self._demands: dict[bytes, dict[str, int]] = {}  # of every key that has existed
        self.world.server.listeners.append(self._on_commit)
        self.world.idle_checks.append(self._check_no_permit_is_free)

        demands = itertools.cycle(shape.demands)
        for programs in shape.programs:
            client = self.world.add_client()
            for _ in range(programs):
                client.start(self.contend(client, Demand(*next(demands))))

    async def contend(self, client: SimClient, demand: Demand) -> int:
        shape = self.shape
        line = PermitQueue(client.backend, NAME, demand)
        return await self.take_turns(client, line.take, cycles=shape.cycles, hold=shape.hold, limit=shape.limit)

    def _on_commit(self, _revision: int, events: list[WatchEvent]) -> None:
        for event in events:
            if event.kind is EventKind.PUT:
                if event.item.version > 1:
                    raise Violation(f"{event.item.key!r} was written {event.item.version} times; expected once")
                self._demands[event.item.key] = json.loads(event.item.value)

    # --- what must be true

    def _all_fit(self, keys: Sequence[bytes]) -> bool:
        """Return whether, for each of these keys, the permits up to it fit into its limit."""
        demands = [self._demands[key] for key in keys]
        totals = itertools.accumulate(demand["permits"] for demand in demands)
        return all(total <= demand["limit"] for total, demand in zip(totals, demands, strict=True))

    def lane_of(self, key: bytes) -> QueueRules:
        """Return the semaphore's queue."""
        return LANE

    def too_many(self, owners: Sequence[GuardBase]) -> bool:
        """Each holder is within its own limit."""
        return not self._all_fit([guard.key for guard in sorted(owners, key=lambda guard: guard.fence)])

    def goes_first(self, guard: GuardBase, earlier: Sequence[bytes]) -> bool:
        """A waiter is blocked by the permits of earlier keys, and by earlier waiters."""
        return not self._all_fit([*sorted(earlier, key=self.world.server.create_revision), guard.key])

    def overtook(self, guard: GuardBase) -> bool:
        """Concurrent holders may enter in any order."""
        return False

    def marks(self, guard: GuardBase) -> dict[bytes, int]:
        """Holders write concurrently, in no particular order."""
        return {}

    def may_wake_together(self, places: Sequence[bytes]) -> bool:
        """One release may admit several waiters."""
        return True

    def _check_no_needless_wait(self) -> None:
        """A waiter keeps watching keys that have gone while others still block it. See `_check_no_permit_is_free`."""

    def _check_no_permit_is_free(self) -> None:
        server = self.world.server
        now = self.world.clock.now()
        queue = sorted(server.keys(PLACES), key=server.create_revision)

        for client in self.world.clients:
            # An idle coroutine that is not watching is pausing before a retry.
            waiting = [ticket.key for ticket in client.keeper.tickets if stands_in_line(ticket)]
            watches = {id(watcher.inbox) for watcher in client.backend.hub.awaited}
            if client.stopped or now < client.cut_until or len(watches) < len(waiting):
                continue

            for key in waiting:
                if key not in queue or self._all_fit(queue[: queue.index(key) + 1]):
                    raise Violation(f"{key!r} waits although its permits are free or its key is gone")

    @property
    def left_behind(self) -> list[bytes]:
        """Return all keys, because an idle semaphore stores nothing."""
        return self.world.server.keys(b"")


def build(seed: int) -> SemaphoreScenario:
    """Return the scenario for a seed."""
    chance = random.Random(~seed)
    shape = Shape(
        programs=chance.choice(((1, 1, 1), (2, 1), (1, 1, 1, 1), (3,), (2, 2), (1, 1, 1, 1, 1))),
        demands=chance.choice(
            (((1, 1),), ((2, 1),), ((3, 1), (3, 2), (3, 3)), ((2, 1), (4, 2), (1, 1)), ((20, 9), (20, 12), (5, 1)))
        ),
        cycles=chance.choice((1, 1, 2)),
        hold=chance.choice((0.0, 1.0, 1.0, 12.0)),
        limit=chance.choice((None, None, None, 3.0, 30.0, 0)),
    )
    faults = Faults(revoke=chance.choice((0, 0, 2)))
    return SemaphoreScenario(RandomChoices(seed), shape, faults=faults, budget=chance.randrange(6))


def long_queue(seed: int) -> SemaphoreScenario:
    """Return a scenario with so many waiters that the last ones watch only the keys nearest to them."""
    chance = random.Random(~seed)
    limit = MAX_WINDOW + 1
    shape = Shape(
        programs=(LONG_QUEUE * limit // 2, LONG_QUEUE * limit // 2, chance.choice((3, 6))),
        demands=chance.choice((((limit, 1),), ((limit, 1), (limit, 3)), ((limit, 1), (limit, 1), (limit + 1, 2)))),
        hold=chance.choice((1.0, 3.0)),
        limit=chance.choice((None, None, 5.0)),
    )
    faults = Faults(revoke=chance.choice((0, 0, 2)))
    scenario = SemaphoreScenario(RandomChoices(seed), shape, faults=faults, budget=chance.randrange(6))
    scenario.world.spread_faults(steps=400)
    return scenario
