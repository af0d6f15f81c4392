"""Known or likely bugs of barriers, put in one at a time. The simulator must find each."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Any

from coord.client.port import PortBase
from coord.ops import Delete, Get, Put, Txn, missing
from coord.port import Port, WatchTarget
from coord.recipes import barrier
from coord.recipes._common import Retrier
from coord.recipes._keys import barrier_of
from coord.recipes.barrier import CLOSED, is_open
from tests.sim.proof import Mutants, swap
from tests.simulator.choices import RandomChoices
from tests.simulator.scenarios.barrier import BarrierScenario, Shape

MUTANTS = Mutants()


def build(seed: int) -> BarrierScenario:
    shape = Shape(cycles=1 + seed % 3, hold=(0.0, 2.0)[seed % 2], patience=(1.0, 6.0)[seed // 2 % 2])
    return BarrierScenario(RandomChoices(seed), shape, budget=seed % 6)


@MUTANTS.enter(
    "a late request closes it again",
    "etcd contrib/recipes Barrier: closing creates the key and opening deletes it, so a late Hold undoes a Release",
    "is not",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    async def set_state(port: Port, name: bytes, state: bytes, deadline: float | None) -> None:
        key = barrier_of(name)
        close = Txn((missing(key),), (Put(key, state),))
        await Retrier(port, deadline).txn(close if state == CLOSED else Txn(then=(Delete(key),)))

    swap(stack, barrier, "set_state", set_state)


@MUTANTS.enter(
    "an unchanged state is not written",
    "a change to the current state writes nothing, so an older request that arrives late can still undo it",
    "is not",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = barrier.set_state

    async def set_state(port: Port, name: bytes, state: bytes, deadline: float | None) -> None:
        if is_open((await port.range(Get(barrier_of(name)), deadline=deadline)).first) == (state == CLOSED):
            await plain(port, name, state, deadline)

    swap(stack, barrier, "set_state", set_state)


@MUTANTS.enter(
    "watched from now on",
    "the watch begins when it reaches the server and not at the revision of the read, so an opening is missed",
    "waits though the barrier is open",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = PortBase.watch

    def watch(self: PortBase, targets: Sequence[WatchTarget], *, from_revision: int) -> Any:
        return plain(self, targets, from_revision=0)

    swap(stack, PortBase, "watch", watch)


@MUTANTS.enter(
    "every event opens it",
    "every event of the key releases the waiters, also a second close",
    "passed a barrier that was closed",
    lambda seed: BarrierScenario(RandomChoices(seed), Shape(cycles=3, hold=1.0, patience=1.0), budget=3 + seed % 6),
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Retrier.watch

    async def watch(self: Retrier, targets: Any, from_revision: int, _condition: Any) -> Any:
        return await plain(self, targets, from_revision, lambda event: True)

    swap(stack, Retrier, "watch", watch)
