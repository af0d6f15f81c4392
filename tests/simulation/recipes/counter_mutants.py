"""Bugs that counters were shipped with, put in one at a time: the simulator must find each."""

from __future__ import annotations

import contextlib
from typing import Any

from coord.errors import CallTimeout, OutcomeUnknown
from coord.ops import Put, Txn
from coord.recipes._common import Retrier
from coord.recipes.counter import Receipt, SharedNumber
from tests.sim.proof import Mutants, swap
from tests.simulator.choices import RandomChoices
from tests.simulator.port import SimPort
from tests.simulator.scenarios.counter import CounterScenario, Shape

MUTANTS = Mutants()


def build(seed: int) -> CounterScenario:
    shape = Shape(programs=((1, 1), (2, 1))[seed % 2], calls=3, retrier=(2.0, 10.0)[seed // 2 % 2])
    return CounterScenario(RandomChoices(seed), shape, budget=seed % 6)


@MUTANTS.enter(
    "added twice",
    "a request whose answer was lost is computed and made again, without asking whether it was done (kazoo's Counter)",
    "second change",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = SharedNumber._request

    def request(self: SharedNumber, receipt: Receipt, seen: Any, value: int) -> Txn:
        made = plain(self, receipt, seen, value)
        return made._replace(compares=made.compares[1:])

    def result(self: Receipt, found: Any) -> int | None:
        self.stored = b"" if found is None else found.value
        return None

    swap(stack, SharedNumber, "_request", request)
    swap(stack, Receipt, "result", result)


@MUTANTS.enter(
    "read, then written",
    "the number is written without comparing what was read, so that of two at once one is lost",
    "no call's",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = SharedNumber._request

    def request(self: SharedNumber, receipt: Receipt, seen: Any, value: int) -> Txn:
        made = plain(self, receipt, seen, value)
        return made._replace(compares=made.compares[:1])

    swap(stack, SharedNumber, "_request", request)


@MUTANTS.enter(
    "one receipt for all threads",
    "calls of one object share a receipt, and take what another one made for their own",
    "was told|second change|no call's",
    lambda seed: CounterScenario(RandomChoices(seed), Shape(programs=(3, 1), calls=3), budget=seed % 6),
)
def _(stack: contextlib.ExitStack) -> None:
    plain = SharedNumber._take_receipt

    async def receipt(self: SharedNumber, session: Any, retrier: Retrier) -> tuple[Receipt, Any, bool]:
        made, seen, fresh = await plain(self, session, retrier)
        self._free_receipts = [made]
        return made, seen, fresh

    swap(stack, SharedNumber, "_take_receipt", receipt)


@MUTANTS.enter(
    "what is there for what was made",
    "after a lost answer the number is read and returned, which others changed meanwhile",
    "was told",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = SharedNumber._commit

    async def tried(self: SharedNumber, *rest: Any) -> Any:
        change = await plain(self, *rest)
        return change if self._seen is None else change._replace(value=self._value(self._seen))

    swap(stack, SharedNumber, "_commit", tried)


@MUTANTS.enter(
    "sure of what it cannot know",
    "an attempt whose answer was lost is reported as not done when the time is up",
    "was told that it was not",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = SharedNumber.change

    async def change(self: SharedNumber, *rest: Any) -> Any:
        try:
            return await plain(self, *rest)
        except OutcomeUnknown as unknown:
            raise CallTimeout("late") from unknown

    swap(stack, SharedNumber, "change", change)


@MUTANTS.enter(
    "receipts for ever",
    "what says that a call is done hangs on no lease, and stays when its process dies",
    "left behind",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = SimPort.claim

    async def claim(self: SimPort, ticket: Any, request: Txn, *, deadline: float | None) -> Any:
        then = tuple(op._replace(lease=0) if isinstance(op, Put) else op for op in request.then)
        return await plain(self, ticket, request._replace(then=then), deadline=deadline)

    swap(stack, SimPort, "claim", claim)
