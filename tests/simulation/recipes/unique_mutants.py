"""Likely bugs of unique work, put in one at a time. The simulator must find each."""

from __future__ import annotations

import contextlib
from typing import Any

from coord.ops import Get, Put, Txn
from coord.recipes._common import Retrier
from coord.recipes.unique import UniqueRuns
from tests.sim.proof import Mutants, swap
from tests.simulator.choices import RandomChoices
from tests.simulator.port import SimPort
from tests.simulator.scenarios.unique import DONE, Shape, UniqueScenario
from tests.simulator.world import Faults

MUTANTS = Mutants()

STOPPED = Faults(break_off=1, delay=3, cancel=0, crash=2, close=0, pause=6, cut=2, restart=1, compact=0, revoke=2)


def build(seed: int) -> UniqueScenario:
    return UniqueScenario(RandomChoices(seed), Shape(period=20.0), faults=STOPPED, budget=1 + seed % 5)


@MUTANTS.enter(
    "period looked at before the lock",
    "a process that waits for another one does not look again when that one has finished",
    "in the period of another run",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = UniqueRuns._enter_with

    async def enter(self: UniqueRuns[Any], session: Any, by: bytes, options: Any) -> Any:
        retrier = Retrier(self._port, options.deadline, session)
        while (await retrier.read(Get(self._done))).items:
            await self._port.sleep(until=self._port.now() + 1)
        return await plain(self, session, by, options)

    async def look(*_: Any, **__: Any) -> None:
        """Nothing is read under the lock."""

    swap(stack, UniqueRuns, "_enter_with", enter)
    swap(stack, UniqueRuns, "_wait_for_next_period", look)


@MUTANTS.enter(
    "anybody can record",
    "a process that was stopped records its run while another one runs the work, because ownership is not compared",
    "owned nothing",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = SimPort.txn

    async def txn(self: SimPort, request: Txn, *, deadline: float | None) -> Any:
        if any(isinstance(op, Put) and op.key == DONE for op in request.then):
            request = request._replace(compares=())
        return await plain(self, request, deadline=deadline)

    swap(stack, SimPort, "txn", txn)
