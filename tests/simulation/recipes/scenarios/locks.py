"""Simulates multi-name locks: overlapping sets of names, requested in any order, alongside plain locks.

The invariants of `tests.simulation.recipes.scenarios.contention` apply to each name. In addition, no two owners share a
name, all names are owned on entry, and there is no deadlock.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from coord.ops import Delete, Txn
from coord.recipes._base.guard import GuardBase
from coord.recipes._base.wait_queue import QueueRules, election_rules
from coord.recipes.locks.multi import MultiGuardBase, in_order, take_all
from tests.simulation.recipes.scenarios.contention import DATA, NAME, Contention
from tests.simulation.recipes.simulator.choices import Choices, RandomChoices
from tests.simulation.recipes.simulator.world import Faults, SimClient


@dataclass(frozen=True, slots=True)
class Shape:
    """The parameters of a scenario.

    Attributes:
        programs: Each client's coroutines, given as the names that they lock, such as "ab".
        cycles: Acquisitions per coroutine.
        hold: Seconds for which the lock is held.
        limit: Acquire timeout in seconds; None waits forever and 0 does not wait.
        meddled: Whether another client deletes a key between acquisition and entry.
    """

    programs: tuple[tuple[str, ...], ...] = (("ab",), ("ba",))
    cycles: int = 1
    hold: float = 1.0
    limit: float | None = None
    meddled: bool = False


class LocksScenario(Contention):
    """One run of coroutines that lock several names together."""

    def __init__(self, choices: Choices, shape: Shape, *, faults: Faults | None = None, budget: int = 0) -> None:
        super().__init__(choices, faults=faults, budget=budget)
        self.shape = shape
        self._last: dict[str, int] = {}  # highest fence entered with, by name
        for programs in shape.programs:
            client = self.world.add_client()
            for names in programs:
                client.start(self._program(client, names))
        if shape.meddled:
            client = self.world.add_client()
            client.start(self._meddle(client))

    async def _program(self, client: SimClient, names: str) -> int:
        shape = self.shape
        take = partial(take_all, client.backend, in_order([b"%s/%s" % (NAME, name.encode()) for name in names]))
        return await self.take_turns(client, take, cycles=shape.cycles, hold=shape.hold, limit=shape.limit)

    async def _meddle(self, client: SimClient) -> None:
        await client.backend.sleep(until=client.backend.now() + 0.5)
        if self.world.net.messages:
            return  # A caller may see all names as acquired just after one was lost. This is unavoidable.
        entered = {key for guard in self.guards.values() for key in self.places_of(guard)}
        for key in self.world.server.keys(NAME + b"/"):
            if key not in entered:
                self.world.server.txn(Txn(then=(Delete(key),)))
                return

    def make_guard(self, backend: Any, place: Any) -> MultiGuardBase:
        """Use one guard for all names."""
        return MultiGuardBase(backend, "L", place)

    def places_of(self, guard: GuardBase) -> dict[bytes, int]:
        """Return one entry for each name."""
        assert isinstance(guard, MultiGuardBase)
        return {each.ticket.key: each.fence for each in guard._won.values()}

    def lane_of(self, key: bytes) -> QueueRules:
        """Return the queue for the entry's name."""
        return election_rules(key.rpartition(b"/")[0])

    def too_many(self, owners: Sequence[GuardBase]) -> bool:
        """Return whether two guards share a name."""
        names = [name for guard in owners for name in fences_of(guard)]
        return len(set(names)) < len(names)

    def overtook(self, guard: GuardBase) -> bool:
        """Each name is handed over in its own order."""
        late = any(fence <= self._last.get(name, 0) for name, fence in fences_of(guard).items())
        self._last.update(fences_of(guard))
        return late

    def marks(self, guard: GuardBase) -> dict[bytes, int]:
        """Return one entry for each name."""
        return {DATA + name.encode(): fence for name, fence in fences_of(guard).items()}


def fences_of(guard: GuardBase) -> dict[str, int]:
    """The fence of each name."""
    assert isinstance(guard, MultiGuardBase)
    return dict(guard.fences)


def build(seed: int) -> LocksScenario:
    """Return the scenario for a seed."""
    chance = random.Random(~seed)
    shape = Shape(
        programs=chance.choice(
            (
                (("ab",), ("ba",)),
                (("ab",), ("bc",), ("ca",)),
                (("ab", "ba"),),
                (("ab",), ("a",), ("b",)),
                (("abc",), ("b",)),
                (("ab", "c"), ("cb",)),
            )
        ),
        cycles=chance.choice((1, 1, 2)),
        hold=chance.choice((0.0, 0.0, 1.0, 12.0)),
        limit=chance.choice((None, None, None, 3.0, 30.0, 0)),
        meddled=chance.choice((False, False, True)),
    )
    faults = Faults(revoke=chance.choice((0, 0, 2)))
    return LocksScenario(RandomChoices(seed), shape, faults=faults, budget=chance.randrange(6))
