"""Bugs that transactions were shipped with or can have, put in one at a time: the simulator must find each."""

from __future__ import annotations

import contextlib
from typing import Any

from coord.ops import Get
from coord.recipes._common import Retrier
from coord.recipes.stm import Attempt, TransactionRunner
from tests.sim.proof import Mutants, swap
from tests.simulator.choices import RandomChoices
from tests.simulator.scenarios.stm import Shape, StmScenario
from tests.simulator.world import Faults

MUTANTS = Mutants()
LATE = Faults(break_off=6, delay=3, cancel=0, crash=0, close=0, pause=0, cut=1, restart=0, compact=0)


def build(seed: int) -> StmScenario:
    shape = Shape(movers=((1, 1), (2, 1))[seed % 2], guards=(0, 2)[seed // 2 % 2], think=(0.0, 0.3)[seed // 4 % 2])
    return StmScenario(RandomChoices(seed), shape, budget=seed % 6)


def late(seed: int) -> StmScenario:
    shape = Shape(movers=((1, 1), (2, 1))[seed % 2], each=5, flagged=True)
    return StmScenario(RandomChoices(seed), shape, faults=LATE, budget=2 + seed % 6)


@MUTANTS.enter(
    "reads are not compared",
    "what was read may have changed before the commit: updates are lost, and two give up their duty at once",
    "add up to|nobody does",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = TransactionRunner.__init__

    def begin(self: TransactionRunner[Any], port: Any, body: Any, level: Any, *rest: Any) -> None:
        plain(self, port, body, level._replace(check_reads=False, check_writes=False), *rest)

    swap(stack, TransactionRunner, "__init__", begin)


@MUTANTS.enter(
    "only what is written is compared",
    "write skew: each finds that the other does its duty, and both give theirs up",
    "nobody does either duty",
    lambda seed: StmScenario(RandomChoices(seed), Shape(movers=(), guards=2, think=(0.0, 0.3)[seed % 2])),
)
def _(stack: contextlib.ExitStack) -> None:
    plain: Any = vars(Attempt)["request"].fget

    def request(self: Attempt) -> Any:
        whole = plain(self)
        return whole._replace(compares=tuple(each for each in whole.compares if each.key in self.writes))

    swap(stack, Attempt, "request", property(request))


@MUTANTS.enter(
    "each read is of another moment",
    "reads are of the newest revision: a function sees a part of what another transaction did",
    "a transaction reads",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    async def read(self: Attempt, key: bytes) -> Any:
        found = await self._patience.read(Get(key))
        self._revision = self._revision or found.header.revision
        return found.first

    swap(stack, Attempt, "_read", read)


@MUTANTS.enter(
    "an unknown commit is run again",
    "etcd clientv3 retries: a transaction whose answer was lost is taken for a conflict, and happens twice",
    "were done twice|was done",
    late,
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, Attempt, "has_surely_failed", lambda self, now: True)


@MUTANTS.enter(
    "every commit is sent again",
    "one that compares nothing it writes is sent again after a lost answer, though the first may have been done",
    "were done twice|was done|add up",
    lambda seed: StmScenario(
        RandomChoices(seed),
        Shape(movers=(), guards=2, each=5, isolation="serializable"),
        faults=LATE,
        budget=2 + seed % 6,
    ),
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, Attempt, "verifiable_keys", property(lambda self: list(self.reads)))


@MUTANTS.enter(
    "what is refused says nothing",
    "a commit that was refused after a lost answer is told as not done, though the first copy was",
    "were done twice|was done|though they were not",
    late,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Retrier.resolve

    async def resolve(self: Any, request: Any) -> Any:
        answer, _ = await plain(self, request)
        return answer, False

    swap(stack, Retrier, "resolve", resolve)
