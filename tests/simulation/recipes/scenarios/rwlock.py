"""Simulates a read/write lock: shared readers and exclusive writers, in request order.

In addition to the invariants of `tests.simulation.recipes.scenarios.contention`, a writer enters before all later
readers, and a reader enters as soon as no earlier writer is left. Neither can starve.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass

from coord.recipes._base.keys import both_of, writers_of
from coord.recipes._base.ownership.guard import GuardBase
from coord.recipes._base.ownership.wait_queue import QueueRules, reader_rules, writer_rules
from coord.recipes.locks.lock_queue import LockQueue
from tests.simulation.recipes.scenarios.contention import NAME, Contention
from tests.simulation.recipes.simulator.choices import Choices, RandomChoices
from tests.simulation.recipes.simulator.world import Faults, SimClient

READS = reader_rules(NAME)
WRITES = writer_rules(NAME)
WRITERS = writers_of(NAME) + b"/"


@dataclass(frozen=True, slots=True)
class Shape:
    """The parameters of a scenario.

    Attributes:
        programs: Each client's coroutines: "r" for a reader and "w" for a writer.
        cycles: Acquisitions per coroutine.
        hold: Seconds for which the lock is held.
        limit: Acquire timeout in seconds; None waits forever and 0 does not wait.
    """

    programs: tuple[str, ...] = ("r", "w", "r")
    cycles: int = 1
    hold: float = 1.0
    limit: float | None = None


class RWLockScenario(Contention):
    """One run of coroutines that read and write under one lock."""

    def __init__(self, choices: Choices, shape: Shape, *, faults: Faults | None = None, budget: int = 0) -> None:
        super().__init__(choices, faults=faults, budget=budget)
        self.shape = shape
        self.wrote: list[int] = []  # fences of writers that entered
        for programs in shape.programs:
            client = self.world.add_client()
            for program in programs:
                client.start(self.contend(client, program == "w"))

    async def contend(self, client: SimClient, writes: bool) -> int:
        shape = self.shape
        line = LockQueue(client.backend, NAME, "write" if writes else "read")
        return await self.take_turns(client, line.take, cycles=shape.cycles, hold=shape.hold, limit=shape.limit)

    def lane_of(self, key: bytes) -> QueueRules:
        """Return the reader queue or the writer queue."""
        return WRITES if is_writer(key) else READS

    def too_many(self, owners: Sequence[GuardBase]) -> bool:
        """A writer excludes all other holders."""
        return any(is_writer(guard.key) for guard in owners)

    def overtook(self, guard: GuardBase) -> bool:
        """A reader waits for earlier writers, and a writer for all earlier entries."""
        waits_for = self.entered if is_writer(guard.key) else self.wrote
        late = bool(waits_for) and guard.fence <= max(waits_for)
        if is_writer(guard.key):
            self.wrote.append(guard.fence)
        return late

    def may_wake_together(self, places: Sequence[bytes]) -> bool:
        """A departing writer wakes the readers behind it, or the next writer."""
        return len(places) < 2 or not any(is_writer(key) for key in places)

    def marks(self, guard: GuardBase) -> dict[bytes, int]:
        """Readers do not write."""
        return super().marks(guard) if is_writer(guard.key) else {}

    @property
    def left_behind(self) -> list[bytes]:
        """Return the keys of readers and writers."""
        return self.world.server.keys(both_of(NAME))


def is_writer(key: bytes) -> bool:
    """Return whether the key belongs to a writer."""
    return key.startswith(WRITERS)


def build(seed: int) -> RWLockScenario:
    """Return the scenario for a seed."""
    chance = random.Random(~seed)
    shape = Shape(
        programs=chance.choice(
            (("r", "w", "r"), ("rr", "w"), ("rw", "wr"), ("r", "r", "w", "w"), ("w", "w", "r"), ("rw",))
        ),
        cycles=chance.choice((1, 1, 2)),
        hold=chance.choice((0.0, 0.0, 1.0, 12.0)),
        limit=chance.choice((None, None, None, 3.0, 30.0, 0)),
    )
    faults = Faults(revoke=chance.choice((0, 0, 2)))
    return RWLockScenario(RandomChoices(seed), shape, faults=faults, budget=chance.randrange(6))
