"""Bugs that rate limits were shipped with, put in one at a time: the simulator must find each."""

from __future__ import annotations

import contextlib

from coord.errors import OutcomeUnknown
from coord.model import KeyValue, TxnResult
from coord.ops import Txn
from coord.recipes import rate_limit as bucket
from coord.recipes._common import Retrier
from coord.recipes.rate_limit import BucketState, TokenBucket
from tests.sim.proof import Mutants, swap
from tests.simulator.choices import RandomChoices
from tests.simulator.scenarios.rate_limit import RateLimitScenario, Shape

MUTANTS = Mutants()


def build(seed: int) -> RateLimitScenario:
    shape = Shape(skews=(0.0, 3.0), calls=6, rest=(0.0, 0.5, 4.0)[seed % 3])
    return RateLimitScenario(RandomChoices(seed), shape, budget=seed % 6)


@MUTANTS.enter(
    "read, then written",
    "what is left is written without comparing what was read, so that two take the same tokens",
    "tokens in",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Retrier.txn

    async def txn(self: Retrier, request: Txn) -> TxnResult:
        return await plain(self, request._replace(compares=()))

    swap(stack, Retrier, "txn", txn)


@MUTANTS.enter(
    "everybody's own clock",
    "the bucket's clock goes back with a slower machine's, and the faster one fills it again each time",
    "tokens in",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, bucket, "MAX_CLOCK_LEAD", 0)


@MUTANTS.enter(
    "a rest that is never forgotten",
    "what nobody took adds up without end, so that after a rest everything is let through",
    "tokens in",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    def state_after(self: TokenBucket, seen: KeyValue | None, tokens: int, writer: str) -> BucketState:
        state = self._current_state(seen)
        return BucketState(state.full_at + self._rate.cost(tokens), state.clock, writer)

    swap(stack, TokenBucket, "state_after", state_after)


@MUTANTS.enter(
    "no answer is a yes",
    "a call passes though it is not known whether its tokens were taken",
    "without tokens|tokens in",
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


@MUTANTS.enter(
    "not waited for",
    "who takes tokens that are still to come passes at once",
    "its tokens are there at",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, TokenBucket, "_ready_at", lambda self, state: self._port.now())
