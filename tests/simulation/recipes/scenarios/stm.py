"""Simulates concurrent transactions: transfers between accounts, and an on-call rota.

1. The sum of all accounts is constant, both in the store and as seen by each run of a function.
2. At least one of two duties is always covered, so there is no write skew.
3. A transaction is applied once if it returns, never if it reports a definite failure, and at most once otherwise.
4. Every coroutine finishes.
"""

import random
from collections import Counter
from dataclasses import dataclass
from functools import partial
from typing import Any

from coord._core.model import WatchEvent
from coord.errors import CallTimeout, OutcomeUnknown, TxnConflict, Unavailable
from coord.ops import Delete, Put, Txn
from coord.recipes.stm import Attempt, Isolation, TransactionRunner, isolation_level
from tests.simulation.recipes.simulator.choices import Choices, RandomChoices
from tests.simulation.recipes.simulator.scenario import Scenario
from tests.simulation.recipes.simulator.world import Faults, SimClient, Violation

ACCOUNTS: tuple[bytes, ...] = (b"account/a", b"account/b", b"account/c")
DUTIES: tuple[bytes, ...] = (b"duty/x", b"duty/y")
DONE = b"done/"
FLAG = b"flag"
MONEY = 100


@dataclass(frozen=True, slots=True)
class Shape:
    """The parameters of a scenario.

    Attributes:
        movers: Number of transferring coroutines of each client.
        guards: Number of coroutines that drop a duty if the other is covered, and later resume it.
        transactions: Transactions per coroutine.
        limit: Timeout of a transaction.
        attempts: Maximum number of runs.
        think: Seconds between a function's reads.
        isolation: The isolation level.
        flagged: Whether transactions also create a key that another client deletes.
    """

    movers: tuple[int, ...] = (1, 1)
    guards: int = 0
    transactions: int = 3
    limit: float = 20.0
    attempts: int = 10
    think: float = 0.0
    isolation: Isolation = "serializable_snapshot"
    flagged: bool = False


class StmScenario(Scenario):
    """One run. `entered` holds the marker keys of the transactions that returned."""

    def __init__(self, choices: Choices, shape: Shape, *, faults: Faults | None = None, budget: int = 0) -> None:
        super().__init__(choices, faults=faults, budget=budget)
        self.shape = shape
        self._stored: dict[bytes, bytes] = dict.fromkeys(ACCOUNTS, b"%d" % MONEY) | dict.fromkeys(DUTIES, b"done")
        self._times: Counter[bytes] = Counter()  # how many times each transaction was applied
        self._undone: set[bytes] = set()  # transactions that reported a definite failure
        self._marks = 0
        self._broken = ""

        server = self.world.server
        for key, value in self._stored.items():
            server.put(key, value)
        server.listeners.append(self._on_commit)

        for programs in shape.movers:
            client = self.world.add_client()
            for _ in range(programs):
                client.start(self._move_all(client))
        for number in range(shape.guards):
            client = self.world.add_client()
            client.start(self._guard_all(client, number % 2))
        if shape.flagged:
            client = self.world.add_client()
            client.start(self._disturb(client))

    async def _move_all(self, client: SimClient) -> None:
        for number in range(self.shape.transactions):
            source = ACCOUNTS[number % 3]
            target = ACCOUNTS[(number + 1 + client.index) % 3]

            await self._transact(client, partial(self._move, client, source, target))

    async def _move(self, client: SimClient, source: bytes, target: bytes, attempt: Attempt, mark: bytes) -> None:
        has = {}
        for key in ACCOUNTS:
            item = await attempt.get(key)
            has[key] = int(item.value) if item is not None else 0
            await self._think(client)

        if self.shape.isolation != "repeatable_reads" and sum(has.values()) != MONEY * 3:
            raise Violation(f"a transaction reads {has}; expected a total of {MONEY * 3}")

        if source != target:
            attempt.write(Put(source, b"%d" % (has[source] - 1)))
            attempt.write(Put(target, b"%d" % (has[target] + 1)))
        elif self.shape.flagged and await attempt.get(FLAG) is None:
            attempt.write(Put(FLAG, mark))
        attempt.write(Put(mark))

    async def _guard_all(self, client: SimClient, mine: int) -> None:
        for _ in range(self.shape.transactions):

            async def guard(attempt: Attempt, mark: bytes) -> None:
                done = [await attempt.get(key) for key in DUTIES]
                await self._think(client)
                if all(done):
                    attempt.write(Delete(DUTIES[mine]))
                elif done[mine] is None:
                    attempt.write(Put(DUTIES[mine], b"done"))
                attempt.write(Put(mark))

            await self._transact(client, guard)

    async def _think(self, client: SimClient) -> None:
        if self.shape.think:
            await client.backend.sleep(until=client.backend.now() + self.shape.think)

    async def _transact(self, client: SimClient, work: Any) -> None:
        backend = client.backend
        shape = self.shape
        self._marks += 1
        mark = b"%s%d" % (DONE, self._marks)

        async def body(attempt: Attempt) -> bytes:
            await work(attempt, mark)
            return mark

        level = isolation_level(shape.isolation)
        runner = TransactionRunner(backend, body, level, shape.attempts, (), lambda: self.world.choices.number(4) / 4)

        try:
            self.entered.append(await runner.execute(backend.now() + shape.limit))
        except OutcomeUnknown:
            self.timeouts += 1
        except TxnConflict, CallTimeout:
            self.timeouts += 1
            self._undone.add(mark)
        else:
            if self._times[mark] != 1:
                raise Violation(f"{mark!r} succeeded and was applied {self._times[mark]} times; expected once")

    async def _disturb(self, client: SimClient) -> None:
        for _ in range(self.shape.transactions * 2):
            try:
                await client.backend.txn(Txn(then=(Delete(FLAG),)), deadline=client.backend.now() + 1)
            except OutcomeUnknown, CallTimeout, Unavailable:
                self.timeouts += 1
            await client.backend.sleep(until=client.backend.now() + 0.5)

    def _on_commit(self, _revision: int, events: list[WatchEvent]) -> None:
        for event in events:
            key = event.item.key
            self._stored.pop(key, None)
            if event.item.version:
                self._stored[key] = event.item.value
            if key.startswith(DONE):
                self._times[key] += 1

        total = sum(int(self._stored[key]) for key in ACCOUNTS)
        if total != MONEY * 3:
            self._broken = f"the accounts add up to {total}; expected {MONEY * 3}"
        if not any(key in self._stored for key in DUTIES):
            self._broken = "write skew: one duty must remain, but both were deleted"

    def check(self) -> None:
        """Check the invariants, and that no transaction was applied twice or after it had failed."""
        if self._broken:
            raise Violation(self._broken)

        twice = [mark for mark, times in self._times.items() if times > 1]
        wrong = twice + [mark for mark in self._undone if self._times[mark]]
        if wrong:
            raise Violation(f"{wrong} were applied twice, or applied after reporting a failure")


def build(seed: int) -> StmScenario:
    """Return the scenario for a seed."""
    chance = random.Random(~seed)
    isolations: tuple[Isolation, ...] = ("serializable_snapshot", "serializable", "repeatable_reads")
    shape = Shape(
        movers=chance.choice(((1, 1), (2,), (2, 1), (1, 1, 1))),
        guards=chance.choice((0, 0, 2, 3)),
        transactions=chance.choice((2, 3, 5)),
        limit=chance.choice((2.0, 20.0, 20.0)),
        attempts=chance.choice((2, 10, 50)),
        think=chance.choice((0.0, 0.0, 0.3)),
        isolation=chance.choice(isolations),
        flagged=chance.choice((False, True)),
    )
    return StmScenario(RandomChoices(seed), shape, budget=chance.randrange(8))
