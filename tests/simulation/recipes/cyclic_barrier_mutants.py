"""Known or likely bugs of cyclic barriers, put in one at a time. The simulator must find each."""

from __future__ import annotations

import contextlib
from typing import Any

from coord.errors import CallTimeout
from coord.ops import Get, Put, Txn, missing
from coord.port import Ticket, WatchTarget
from coord.recipes._common import Retrier
from coord.recipes.barrier import WaitLimit
from coord.recipes.cyclic_barrier import Arrival, BarrierState, Round, StoredCyclicBarrier, encode_arrival
from tests.sim.proof import Mutants, swap
from tests.simulator.choices import RandomChoices
from tests.simulator.scenarios.cyclic_barrier import CyclicBarrierScenario, Shape
from tests.simulator.world import Faults

MUTANTS = Mutants()
LATE = Faults(break_off=4, delay=4, cancel=2, crash=0, close=0, pause=0, cut=2, restart=0, compact=0)


def build(seed: int) -> CyclicBarrierScenario:
    shape = Shape(members=((1, 1), (1, 1, 1), (2, 1))[seed % 3], limit=(3.0, 30.0)[seed // 3 % 2])
    return CyclicBarrierScenario(RandomChoices(seed), shape, budget=seed % 6)


def three(seed: int) -> CyclicBarrierScenario:
    shape = Shape(members=((1, 1, 1), (2, 1, 1))[seed % 2], parties=3, limit=(8.0, 30.0)[seed // 2 % 2])
    return CyclicBarrierScenario(RandomChoices(seed), shape, budget=1 + seed % 5)


@MUTANTS.enter(
    "a dead party is replaced",
    "only waiting parties are counted, so one that died is replaced, and nobody learns of it",
    "lost somebody|somebody is gone|was met though",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    def now(self: BarrierState) -> Round:
        return self.__dict__["round"]._replace(arrived=len(self.waiting))

    plain = BarrierState.__init__

    def begin(self: BarrierState, *rest: Any) -> None:
        plain(self, *rest)
        self.round = now(self)

    swap(stack, BarrierState, "__init__", begin)


@MUTANTS.enter(
    "a dead party is met",
    "the last party completes the round without comparing, and writes the key of a party that is gone",
    "was met though|ended with|lost somebody",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = StoredCyclicBarrier._commit

    async def commit(self: StoredCyclicBarrier, request: Txn, retrier: Retrier) -> BarrierState:
        if any(isinstance(op, Put) and op.value.startswith(b"met") for op in request.then):
            puts = tuple(op._replace(ignore_lease=False) for op in request.then if isinstance(op, Put))
            request = Txn(request.compares[:2], puts)
        return await plain(self, request, retrier)

    swap(stack, StoredCyclicBarrier, "_commit", commit)


@MUTANTS.enter(
    "the last party is not watched",
    "each party watches the one before it, and the first one none, so nobody notices that the last one died",
    "wait though somebody is gone",
    three,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = StoredCyclicBarrier._watch

    async def watch(self: StoredCyclicBarrier, targets: list[WatchTarget], *rest: Any) -> Arrival | None:
        return await plain(self, [target for target in targets if not target.range_end], *rest)

    swap(stack, StoredCyclicBarrier, "_watch", watch)


@MUTANTS.enter(
    "the result is not checked after a timeout",
    "a call reports a timeout without checking whether its round was met at the last moment",
    "was met and did not say so|was met though it had left",
    lambda seed: CyclicBarrierScenario(
        RandomChoices(seed),
        Shape(members=((1, 1), (2, 1))[seed % 2], limit=(1.0, 2.0)[seed // 2 % 2]),
        budget=2 + seed % 5,
    ),
)
def _(stack: contextlib.ExitStack) -> None:
    async def give_up(self: StoredCyclicBarrier, ticket: Ticket, late: CallTimeout) -> int:
        raise late

    swap(stack, StoredCyclicBarrier, "_give_up", give_up)


@MUTANTS.enter(
    "a late claim counts",
    "the key counts as soon as it is created, even if it is created after the call was given up",
    "though it had left|lost somebody|left behind|do not end|did not say so",
    lambda seed: CyclicBarrierScenario(
        RandomChoices(seed), Shape(members=((1, 1), (2, 1))[seed % 2], cycles=4, limit=2.0), faults=LATE, budget=4
    ),
)
def _(stack: contextlib.ExitStack) -> None:
    plain = StoredCyclicBarrier._create_key

    async def create_key(self: StoredCyclicBarrier, ticket: Ticket, retrier: Retrier) -> BarrierState:
        now = (await self._read(retrier)).round
        if now.broken or now.arrived >= self._parties - 1:
            return await plain(self, ticket, retrier)
        everything = Get(self._start, self._end)
        own = Put(ticket.key, encode_arrival(b"waits", now.number, now.arrived), ticket.session.lease)
        counted = Put(self._round, Round(now.number, now.arrived + 1, self._parties).encode())
        request = Txn((missing(ticket.key), self._same_round(now)), (own, counted, everything), (everything,))
        look = self._state(await retrier.claim(ticket, request))
        return look if ticket.key in look.arrivals else await plain(self, ticket, retrier)

    swap(stack, StoredCyclicBarrier, "_create_key", create_key)


@MUTANTS.enter(
    "the round is not compared",
    "a party arrives without comparing the round: two get the same position, or arrive in a round that is over",
    "met|wait though|do not end|somebody is gone",
    lambda seed: CyclicBarrierScenario(RandomChoices(seed), Shape(members=(2, 2), cycles=3), budget=3),
)
def _(stack: contextlib.ExitStack) -> None:
    plain = StoredCyclicBarrier._commit

    async def commit(self: StoredCyclicBarrier, request: Txn, retrier: Retrier) -> BarrierState:
        compares = request.compares
        if any(isinstance(op, Put) and op.value.startswith(b"waits") for op in request.then):
            compares = compares[:1]
        return await plain(self, request._replace(compares=compares), retrier)

    swap(stack, StoredCyclicBarrier, "_commit", commit)


@MUTANTS.enter(
    "the action runs before the arrival",
    "a party that finds all others runs the action and then arrives, so two parties may run it",
    "two actions|acts who has not come",
    lambda seed: CyclicBarrierScenario(
        RandomChoices(seed), Shape(members=(1, 1, 1), hold=1.0, cycles=2), budget=seed % 5
    ),
)
def _(stack: contextlib.ExitStack) -> None:
    plain = StoredCyclicBarrier._meet

    async def meet(self: StoredCyclicBarrier, ticket: Ticket, limit: WaitLimit, act: Any) -> int:
        look = await self._read(Retrier(self._port, limit.deadline, ticket.session))
        if act is not None and look.round.arrived == self._parties - 1:
            await act()
            act = None
        return await plain(self, ticket, limit, act)

    swap(stack, StoredCyclicBarrier, "_meet", meet)
