"""Known or likely bugs of jobs that run once, put in one at a time. The simulator must find each."""

from __future__ import annotations

import contextlib
from typing import Any

from coord.ops import Put, Txn
from coord.recipes._common import Retrier
from coord.recipes.once import OnceJob, Outcome, Run
from tests.sim.proof import Mutants, swap
from tests.simulator.choices import RandomChoices
from tests.simulator.port import SimPort
from tests.simulator.scenarios.once import STATE, OnceScenario, Shape
from tests.simulator.world import Faults

MUTANTS = Mutants()

STOPPED = Faults(break_off=1, delay=3, cancel=0, crash=2, close=0, pause=6, cut=2, restart=1, compact=0, revoke=2)


def build(seed: int) -> OnceScenario:
    shape = Shape(tries=(None, 1)[seed % 2], hold=(1.0, 12.0)[seed // 2 % 2])
    return OnceScenario(RandomChoices(seed), shape, faults=STOPPED, budget=1 + seed % 5)


def of_state(request: Txn) -> bool:
    return any(isinstance(op, Put) and op.key == STATE for op in request.then)


@MUTANTS.enter(
    "state not read again",
    "the state is read before the lock is taken, but not compared after that",
    "begun again, or ended, after it was done",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = SimPort.txn

    async def txn(self: SimPort, request: Txn, *, deadline: float | None) -> Any:
        if of_state(request):
            request = request._replace(compares=request.compares[:1])
        return await plain(self, request, deadline=deadline)

    swap(stack, SimPort, "txn", txn)


@MUTANTS.enter(
    "anybody can record",
    "a process that was stopped records the end while another one runs the job, because ownership is not compared",
    "that owns nothing",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = SimPort.txn

    async def txn(self: SimPort, request: Txn, *, deadline: float | None) -> Any:
        if of_state(request) and len(request.compares) == 1:
            request = request._replace(compares=())
        return await plain(self, request, deadline=deadline)

    swap(stack, SimPort, "txn", txn)


@MUTANTS.enter(
    "done at the beginning",
    "the job is marked as done before it runs, and nobody runs it when the process dies",
    "before its body came to an end",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Run.encode

    def encode(self: Run) -> bytes:
        return plain(self).replace(b'"running"', b'"done"')

    swap(stack, Run, "encode", encode)


@MUTANTS.enter(
    "only exceptions count as tries",
    "a job that kills its process is repeated forever, because only runs that raised an exception count as tries",
    "times, and 1 is all it may be",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = OnceJob._check_tries

    def check(self: OnceJob[Any], run: Run) -> None:
        if run.outcome is Outcome.FAILED:
            plain(self, run)

    swap(stack, OnceJob, "_check_tries", check)


@MUTANTS.enter(
    "the own beginning is not recognized",
    "the answer to the beginning was lost, and the recorded run is taken for that of another process",
    "one owner began twice|given up with tries left|neither done",
    lambda seed: OnceScenario(RandomChoices(seed), Shape(programs=(1, 1)), budget=1 + seed % 5),
)
def _(stack: contextlib.ExitStack) -> None:
    plain = OnceJob._begin

    async def begin(self: OnceJob[Any], guard: Any, *rest: Any) -> Any:
        class Stranger:
            """The guard, with the fence of nobody's record."""

            key, proof = guard.key, guard.proof
            fence = type("Fence", (int,), {"__eq__": lambda *_: False, "__hash__": int.__hash__})(guard.fence)

        return await plain(self, Stranger, *rest)

    swap(stack, OnceJob, "_begin", begin)


@MUTANTS.enter(
    "released before the end is recorded",
    "the lock is released first, and the next process begins before the job is recorded as done",
    "that owns nothing|begun again",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    async def record(self: OnceJob[Any], guard: Any, run: Run) -> None:
        await guard._release()
        await Retrier(self._port, None).txn(Txn(then=(Put(STATE, run.encode()),)))

    swap(stack, OnceJob, "record", record)
