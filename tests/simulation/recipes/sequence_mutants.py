"""Bugs that sequences were shipped with, put in one at a time: the simulator must find each."""

from __future__ import annotations

import contextlib
from typing import Any

from coord.errors import OutcomeUnknown
from coord.model import TxnResult
from coord.ops import Txn
from coord.recipes._common import Retrier
from coord.recipes.sequence import IdAllocator
from tests.sim.proof import Mutants, swap
from tests.simulator.choices import RandomChoices
from tests.simulator.scenarios.sequence import SequenceScenario, Shape

MUTANTS = Mutants()


def build(seed: int) -> SequenceScenario:
    return SequenceScenario(RandomChoices(seed), Shape(programs=(1, 1, 1), calls=4), budget=seed % 6)


@MUTANTS.enter(
    "read, then written",
    "the next id is written without comparing what was read, so two get the same",
    "given twice|given after|not reserved",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = IdAllocator._request
    swap(stack, IdAllocator, "_request", lambda self, *rest: plain(self, *rest)._replace(compares=()))


@MUTANTS.enter(
    "the same value is the own one",
    "after a lost answer a stored value as was asked for is taken for the own write, and was another one's",
    "given twice|given after",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Retrier.txn

    async def txn(self: Retrier, request: Txn) -> TxnResult:
        answer = await plain(self, request)
        found = None if answer.succeeded else answer.range(0).first
        wanted: Any = request.then[0]
        if found is not None and found.value == wanted.value:
            return TxnResult(answer.header, True)
        return answer

    swap(stack, Retrier, "txn", txn)


@MUTANTS.enter(
    "no answer is a yes",
    "ids are given though it is not known whether they were reserved",
    "given twice|given after|not reserved",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Retrier.txn

    async def txn(self: Retrier, request: Txn) -> TxnResult:
        try:
            return await self.port.txn(request, deadline=self.attempt())
        except OutcomeUnknown:
            answer = await plain(self, Txn(otherwise=request.otherwise))
            return TxnResult(answer.header, True)

    swap(stack, Retrier, "txn", txn)
