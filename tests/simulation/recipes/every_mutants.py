"""Known or likely bugs of periodic jobs, put in one at a time. The simulator must find each."""

from __future__ import annotations

import contextlib
from typing import Any

from coord.ops import Delete, Put, Txn
from coord.recipes._common import Retrier
from coord.recipes._wait_queue import AcquireOptions, WaitQueue
from coord.recipes.every import PeriodicJob, Schedule
from coord.recipes.once import Outcome, Run
from tests.sim.proof import Mutants, swap
from tests.simulator.choices import RandomChoices
from tests.simulator.port import SimPort
from tests.simulator.scenarios.every import RUNS, EveryScenario, Shape
from tests.simulator.world import Faults

MUTANTS = Mutants()

FAULTS = Faults(break_off=2, delay=3, cancel=0, crash=2, close=0, pause=4, cut=2, restart=1, compact=0, revoke=3)
SKEWED = Shape(skews=(0.0, -4.0), jumps=((0, 12.0, -20.0),), lasts=1.0)


def build(seed: int) -> EveryScenario:
    return EveryScenario(RandomChoices(seed), SKEWED, faults=FAULTS, budget=seed % 6)


def writes_run(request: Txn) -> bool:
    return any(isinstance(op, Put) and op.key.startswith(RUNS) for op in request.then)


@MUTANTS.enter(
    "only the clock decides",
    "a leader whose clock was set back repeats runs, because nothing but its clock tells which are due",
    "is begun after|run twice",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, Schedule, "next", lambda self, last, wall: self.current(wall + self.period - 1))
    plain = SimPort.txn

    async def txn(self: SimPort, request: Txn, *, deadline: float | None) -> Any:
        if writes_run(request):
            request = request._replace(compares=request.compares[:1])
        return await plain(self, request, deadline=deadline)

    swap(stack, SimPort, "txn", txn)


@MUTANTS.enter(
    "a timer in each process",
    "APScheduler under gunicorn: every worker runs the job, because there is no leader",
    "two owners|entered before|is begun after",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = WaitQueue._advance

    async def advance(self: WaitQueue, ticket: Any, fence: int, terms: AcquireOptions, retrier: Retrier) -> bool:
        await plain(self, ticket, fence, AcquireOptions(terms.ttl, terms.deadline, wait=False), retrier)
        return True

    async def ahead(self: WaitQueue, *_: Any) -> None:
        return None

    swap(stack, WaitQueue, "_predecessor", ahead)
    swap(stack, WaitQueue, "_advance", advance)


@MUTANTS.enter(
    "only the end is recorded",
    "a run is only recorded at its end, so the next leader repeats it when the first one dies",
    "run twice|before its|is begun after",
    lambda seed: EveryScenario(
        RandomChoices(seed), Shape(skews=(0.0, 0.0, 0.0), lasts=4.0), faults=FAULTS, budget=2 + seed % 5
    ),
)
def _(stack: contextlib.ExitStack) -> None:
    async def begin(self: PeriodicJob[Any], guard: Any, by: bytes, due: int, *_: Any) -> Run:
        from coord.recipes._wait_queue import parse_owner

        place = guard.key.rpartition(b"/")[2].decode()
        return Run(Outcome.RUNNING, parse_owner(by), self._wall(), due=due / 1000, fence=guard.fence, place=place)

    async def finish(self: PeriodicJob[Any], guard: Any, run: Run, retrier: Retrier) -> None:
        await retrier.resolve(Txn(guard.proof, (Put(self._key(round(run.due * 1000)), run.encode()),)))

    swap(stack, PeriodicJob, "_begin", begin)
    swap(stack, PeriodicJob, "_finish", finish)


@MUTANTS.enter(
    "an endless history",
    "every run leaves a key forever",
    "runs are remembered",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = SimPort.txn

    async def txn(self: SimPort, request: Txn, *, deadline: float | None) -> Any:
        if writes_run(request):
            request = request._replace(then=tuple(op for op in request.then if not isinstance(op, Delete)))
        return await plain(self, request, deadline=deadline)

    swap(stack, SimPort, "txn", txn)


@MUTANTS.enter(
    "anybody can record the end",
    "a process that was stopped during a run records its end long after another one leads",
    "owns nothing",
    lambda seed: EveryScenario(RandomChoices(seed), Shape(lasts=7.0), faults=FAULTS, budget=2 + seed % 5),
)
def _(stack: contextlib.ExitStack) -> None:
    async def finish(self: PeriodicJob[Any], guard: Any, run: Run, retrier: Retrier) -> None:
        request = Txn(then=(Put(self._key(round(run.due * 1000)), run.encode()),))
        await Retrier(self._port, None).resolve(request)

    swap(stack, PeriodicJob, "_finish", finish)


@MUTANTS.enter(
    "all missed runs are made up for",
    "after a time without a leader, all missed runs follow one after the other",
    "was begun at",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    def following(self: Schedule, last: int, wall: int) -> int:
        return self.after(last)

    swap(stack, Schedule, "next", following)


@MUTANTS.enter(
    "a failure ends the job",
    "a run that raises an exception ends the schedule, and nobody notices",
    "nothing was run",
    lambda seed: EveryScenario(RandomChoices(seed), Shape(skews=(0.0,), fails=True), faults=FAULTS, budget=seed % 3),
)
def _(stack: contextlib.ExitStack) -> None:
    plain = PeriodicJob._finish

    async def finish(self: PeriodicJob[Any], guard: Any, run: Run, retrier: Retrier) -> None:
        await plain(self, guard, run, retrier)
        while run.outcome is Outcome.FAILED:
            await self._sleep(guard, 60_000)

    swap(stack, PeriodicJob, "_finish", finish)
