"""Bugs that progress reports were shipped with, put back one at a time: the simulator must find each."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from coord.client.declarations import Declaration
from coord.errors import CoordError
from coord.model import KeyValue
from coord.ops import Put, Txn
from coord.recipes import progress
from coord.recipes._common import Retrier
from coord.recipes.progress import AsyncReporter, Part, PartState, ProgressKeys, StatusMirror, end_part, parse_part
from tests.sim.proof import Mutants, Patch, swap
from tests.simulator.choices import RandomChoices
from tests.simulator.scenarios.progress import ProgressScenario, Shape
from tests.simulator.world import Faults

MUTANTS = Mutants()

ALL = Faults(revoke=2)
LOSSES = Faults(break_off=10, delay=4, cancel=2, crash=0, close=0, pause=0, cut=1, restart=0, compact=0)
LEASES = Faults(break_off=0, delay=0, cancel=0, crash=0, close=0, pause=2, cut=4, restart=0, compact=0, revoke=4)


def mutant(name: str, story: str, shows: str, shape: Shape, faults: Faults) -> Callable[[Patch], Patch]:
    """Enter a bug with the shape and the faults of the runs that can show it."""

    def build(seed: int) -> ProgressScenario:
        return ProgressScenario(RandomChoices(seed), shape, budget=seed % 7, faults=faults)

    return MUTANTS.enter(name, story, shows, build)


def ends_by(stack: contextlib.ExitStack, end: Callable[[AsyncReporter, Part], Any]) -> None:
    """Let a worker say how it ended in another way."""

    async def finish(self: AsyncReporter, state: PartState, error: str, timeout: Any) -> None:
        with self._updating:
            if self._closed:
                return
            self._closed = True
            part = self._value = end_part(self._value, state, error)
        await end(self, part)

    swap(stack, AsyncReporter, "_finish", finish)


# --- ending


@mutant(
    "gone before it is said",
    "the worker deletes its key, then writes how it ended: between the two it has vanished",
    "nobody said how it ended|said None",
    Shape(),
    ALL,
)
def _(stack: contextlib.ExitStack) -> None:
    async def end(self: AsyncReporter, part: Part) -> None:
        assert self._declared is not None
        await self._declared.withdraw()
        await Retrier(self._port, None).txn(Txn(then=(Put(part.ended_key, part.encode()),)))

    ends_by(stack, end)


@mutant(
    "said once",
    "the last write is lost on its way, and the key goes without it",
    "nobody said how it ended",
    Shape(),
    LOSSES,
)
def _(stack: contextlib.ExitStack) -> None:
    async def end(self: AsyncReporter, part: Part) -> None:
        assert self._declared is not None
        last = Txn(then=(Put(part.ended_key, part.encode()),))
        with contextlib.suppress(CoordError):
            await self._port.txn(last, deadline=self._port.now() + 5.0)
        await self._declared.withdraw()

    ends_by(stack, end)


@mutant(
    "rate limit drops the last",
    "tqdm in a pipe, logging handlers: what is said too soon after the one before is dropped, also if it is the last",
    "the newest report is",
    Shape(pause=0.1, stays=True),
    ALL,
)
def _(stack: contextlib.ExitStack) -> None:
    plain = Declaration.update

    def update(self: Declaration, value: bytes) -> None:
        if self._pace == 0 or self._stored == self._version:
            plain(self, value)

    swap(stack, Declaration, "update", update)


# --- following


@mutant(
    "gone is done",
    "whoever's key is gone has finished",
    "its worker said",
    Shape(pause=4.0),
    LEASES,
)
def _(stack: contextlib.ExitStack) -> None:
    def gone(self: StatusMirror, key: bytes) -> None:
        name, _ = self._keys.parse(key) or ("", "")
        part = self._parts.get(name)
        if part is not None and part.state is PartState.RUNNING:
            self._parts[name] = replace(part, state=PartState.FINISHED)

    swap(stack, StatusMirror, "_mark_vanished", gone)


@mutant(
    "late report",
    "a report that arrives after the end brings the part back to life",
    "is shown as|a follower waits",
    Shape(pause=0.3),
    LOSSES,
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, progress, "ENDED", ())


@mutant(
    "zombie",
    "a worker that was taken for dead, and whose part another one has begun again, is shown when it comes back",
    "was begun after",
    Shape(pause=4.0, shared=True, turns=2),
    LEASES,
)
def _(stack: contextlib.ExitStack) -> None:
    def put(self: StatusMirror, item: KeyValue) -> Part | None:
        part = parse_part(self._keys, item)
        if part is not None:
            self._parts[part.name] = part
        return part

    swap(stack, StatusMirror, "_update", put)


@mutant(
    "one part for all",
    "workers with one name for their part each begin it at the same place, and none is the newer",
    "was begun after|is shown as|a follower waits|its worker said",
    Shape(shared=True, turns=2, pause=0.0),
    ALL,
)
def _(stack: contextlib.ExitStack) -> None:
    def live_prefix(self: ProgressKeys, part: str) -> bytes:
        return self.live_start + b"x/"

    swap(stack, ProgressKeys, "live_prefix", live_prefix)
    swap(stack, progress, "start_part", lambda part, revision: part)
