"""Known or likely bugs of latches, put in one at a time. The simulator must find each."""

from __future__ import annotations

import contextlib
from typing import Any

from coord.errors import CallTimeout
from coord.ops import Put, Txn
from coord.port import Ticket
from coord.recipes._common import Retrier
from coord.recipes.latch import StoredLatch, _CountDown
from tests.sim.proof import Mutants, swap
from tests.simulator.choices import RandomChoices
from tests.simulator.scenarios.latch import LatchScenario, Shape

MUTANTS = Mutants()


def build(seed: int) -> LatchScenario:
    shape = Shape(count=(4, 20)[seed % 2], patience=(2.0, 10.0)[seed // 2 % 2])
    return LatchScenario(RandomChoices(seed), shape, budget=seed % 6)


@MUTANTS.enter(
    "counted twice",
    "a request without an answer is repeated without checking whether it was applied",
    "are left, and not",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = StoredLatch.read

    async def read(self: StoredLatch, ticket: Ticket, retrier: Retrier) -> Any:
        return (await plain(self, ticket, retrier))[0], False

    swap(stack, StoredLatch, "read", read)


@MUTANTS.enter(
    "the count is not compared",
    "the count is written without comparing what was read, so one of two simultaneous count-downs is lost",
    "are left, and not",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = StoredLatch.request

    def request(self: StoredLatch, *rest: Any) -> Txn:
        return plain(self, *rest)._replace(compares=())

    swap(stack, StoredLatch, "request", request)


@MUTANTS.enter(
    "zero is announced separately",
    "the last count-down and its announcement are two requests, and a process may die in between",
    "waits though nothing is left",
    lambda seed: LatchScenario(RandomChoices(seed), Shape(count=1, counters=(1,)), budget=seed % 6),
)
def _(stack: contextlib.ExitStack) -> None:
    plain = _CountDown.run

    async def run(self: _CountDown, steps: int) -> int:
        left = await plain(self, steps)
        if not left:
            await self._retrier.txn(Txn(then=(Put(self._latch._done_key),)))
        return left

    request = StoredLatch.request
    swap(
        stack,
        StoredLatch,
        "request",
        lambda self, *rest: request(self, *rest)._replace(then=request(self, *rest).then[:2]),
    )
    swap(stack, _CountDown, "run", run)


@MUTANTS.enter(
    "the key of a call has no lease",
    "the key that proves a count-down has no lease, and is left when its process dies",
    "left behind",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = StoredLatch.request

    def request(self: StoredLatch, *rest: Any) -> Txn:
        txn = plain(self, *rest)
        return txn._replace(then=tuple(op._replace(lease=0) if isinstance(op, Put) else op for op in txn.then))

    swap(stack, StoredLatch, "request", request)


@MUTANTS.enter(
    "an unknown outcome counts as a failure",
    "an attempt without an answer is reported as not counted after the timeout",
    "are left, and not",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = _CountDown.run

    async def run(self: _CountDown, steps: int) -> int:
        try:
            return await plain(self, steps)
        except Exception as trouble:
            if isinstance(trouble.__cause__, CallTimeout):
                raise trouble.__cause__ from None
            raise

    swap(stack, _CountDown, "run", run)
