"""Transactions in the simulator: money is moved, duties are given up, and keys come and go in between.

1. The sum of all accounts is the same after every commit, and in everything that one run of a function reads.
2. Of two duties one is always done by somebody: no write skew.
3. A transaction that returned was done once, one that raised something known not at all, the others once or not at all,
   whatever arrives late.
4. Every program ends.
"""

from __future__ import annotations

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
    """How large a scenario is.

    Attributes:
        movers: programs of each client that move money.
        guards: programs that give up a duty if the other one is done, and take it up again.
        each: how often each does.
        limit: seconds that a transaction may take.
        attempts: how often it may be run.
        think: seconds that a function takes between its reads.
        isolation: how far transactions are kept apart.
        flagged: transactions also create a key that others delete.
    """

    movers: tuple[int, ...] = (1, 1)
    guards: int = 0
    each: int = 3
    limit: float = 20.0
    attempts: int = 10
    think: float = 0.0
    isolation: Isolation = "serializable_snapshot"
    flagged: bool = False


class StmScenario(Scenario):
    """One run; `entered` has the marks of the transactions that returned."""

    def __init__(self, choices: Choices, shape: Shape, *, faults: Faults | None = None, budget: int = 0) -> None:
        super().__init__(choices, faults=faults, budget=budget)
        self.shape = shape
        self._stored: dict[bytes, bytes] = dict.fromkeys(ACCOUNTS, b"%d" % MONEY) | dict.fromkeys(DUTIES, b"done")
        self._times: Counter[bytes] = Counter()  # how often each transaction was done
        self._undone: set[bytes] = set()  # those that are known not to have been
        self._marks = 0
        self._broken = ""
        server = self.world.server
        for key, value in self._stored.items():
            server.put(key, value)
        server.listeners.append(self._note)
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

    # --- what programs do

    async def _move_all(self, client: SimClient) -> None:
        for number in range(self.shape.each):
            source, target = ACCOUNTS[number % 3], ACCOUNTS[(number + 1 + client.index) % 3]

            await self._transact(client, partial(self._move, client, source, target))

    async def _move(self, client: SimClient, source: bytes, target: bytes, attempt: Attempt, mark: bytes) -> None:
        has = {}
        for key in ACCOUNTS:
            item = await attempt.get(key)
            has[key] = int(item.value) if item is not None else 0
            await self._think(client)
        if self.shape.isolation != "repeatable_reads" and sum(has.values()) != MONEY * 3:
            raise Violation(f"a transaction reads {has}")
        if source != target:
            attempt.write(Put(source, b"%d" % (has[source] - 1)))
            attempt.write(Put(target, b"%d" % (has[target] + 1)))
        elif self.shape.flagged and await attempt.get(FLAG) is None:
            attempt.write(Put(FLAG, mark))
        attempt.write(Put(mark))

    async def _guard_all(self, client: SimClient, mine: int) -> None:
        for _ in range(self.shape.each):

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
        backend, shape = client.backend, self.shape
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
        except (TxnConflict, CallTimeout):
            self.timeouts += 1
            self._undone.add(mark)
        else:
            if self._times[mark] != 1:
                raise Violation(f"{mark!r} returned and was done {self._times[mark]} times")

    async def _disturb(self, client: SimClient) -> None:
        for _ in range(self.shape.each * 2):
            try:
                await client.backend.txn(Txn(then=(Delete(FLAG),)), deadline=client.backend.now() + 1)
            except (OutcomeUnknown, CallTimeout, Unavailable):
                self.timeouts += 1
            await client.backend.sleep(until=client.backend.now() + 0.5)

    # --- what must be true

    def _note(self, _revision: int, events: list[WatchEvent]) -> None:
        for event in events:
            key = event.item.key
            self._stored.pop(key, None)
            if event.item.version:
                self._stored[key] = event.item.value
            if key.startswith(DONE):
                self._times[key] += 1
        total = sum(int(self._stored[key]) for key in ACCOUNTS)
        if total != MONEY * 3:
            self._broken = f"the accounts add up to {total}"
        if not any(key in self._stored for key in DUTIES):
            self._broken = "nobody does either duty"

    def check(self) -> None:
        """What is stored is whole, and nothing was done twice or after all."""
        if self._broken:
            raise Violation(self._broken)
        twice = [mark for mark, times in self._times.items() if times > 1]
        wrong = twice + [mark for mark in self._undone if self._times[mark]]
        if wrong:
            raise Violation(f"{wrong} were done twice, or though they were not")


def build(seed: int, **changes: Any) -> StmScenario:
    """Transactions under the shape and the faults that belong to this seed."""
    chance = random.Random(~seed)
    isolations: tuple[Isolation, ...] = ("serializable_snapshot", "serializable", "repeatable_reads")
    shape = Shape(
        movers=chance.choice(((1, 1), (2,), (2, 1), (1, 1, 1))),
        guards=chance.choice((0, 0, 2, 3)),
        each=chance.choice((2, 3, 5)),
        limit=chance.choice((2.0, 20.0, 20.0)),
        attempts=chance.choice((2, 10, 50)),
        think=chance.choice((0.0, 0.0, 0.3)),
        isolation=chance.choice(isolations),
        flagged=chance.choice((False, True)),
    )
    return StmScenario(RandomChoices(seed), shape, budget=chance.randrange(8), **changes)
