"""Bugs that read/write locks were shipped with, put back one at a time: the simulator must find each."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

from coord.client.keeper import Ticket
from coord.ops import Get, Order, Target, Txn
from coord.recipes._common import Retrier
from coord.recipes._wait_queue import AcquireOptions, WaitQueue
from tests.sim.lock_mutants import oldest
from tests.sim.proof import Mutants, Patch, swap
from tests.simulator.choices import RandomChoices
from tests.simulator.scenarios import rwlock
from tests.simulator.scenarios.rwlock import RWLockScenario, Shape
from tests.simulator.world import Faults

MUTANTS = Mutants()

ALL = Faults(revoke=2)


def mutant(name: str, story: str, shows: str, *shapes: Shape, faults: Faults = ALL) -> Callable[[Patch], Patch]:
    """Enter a bug with the shape and the faults of the runs that can show it."""
    many = shapes or (Shape(),)

    def build(seed: int) -> RWLockScenario:
        return RWLockScenario(RandomChoices(seed), many[seed % len(many)], budget=seed % 4, faults=faults)

    return MUTANTS.enter(name, story, shows, build)


@mutant(
    "writer starvation",
    "a reader waits only for a writer that has entered, so a writer waits for as long as new readers come",
    "entered before|owners",
    Shape(programs=("r", "w", "r"), hold=1.0),
)
def _(stack: contextlib.ExitStack) -> None:
    plain = WaitQueue._advance

    async def advance(self: WaitQueue, ticket: Ticket, fence: int, options: AcquireOptions, retrier: Retrier) -> bool:
        if not rwlock.is_writer(ticket.key):
            first = Get(
                b"coord/rwlocks/L/",
                b"coord/rwlocks/L0",
                limit=1,
                order=Order.ASCEND,
                target=Target.CREATE,
                keys_only=True,
            )
            found = (await retrier.txn(Txn(then=(first,)))).range(0).first
            if found is not None and not rwlock.is_writer(found.key):
                return True
        return await plain(self, ticket, fence, options, retrier)

    swap(stack, WaitQueue, "_advance", advance)


@mutant(
    "a reader enters beside a writer",
    "a reader that was woken enters without looking again, though another writer stands in front of it",
    "owners|entered before",
    Shape(programs=("w", "w", "r"), hold=1.0),
    Shape(programs=("w", "w", "r"), hold=1.0, limit=1.5),
)
def _(stack: contextlib.ExitStack) -> None:
    _no_second_look(stack, writers=False)


@mutant(
    "a writer enters beside readers",
    "a writer that was woken by one reader enters, though others still read",
    "owners|entered before",
    Shape(programs=("r", "r", "w"), hold=1.0),
)
def _(stack: contextlib.ExitStack) -> None:
    _no_second_look(stack, writers=True)


def _no_second_look(stack: contextlib.ExitStack, *, writers: bool) -> None:
    plain = WaitQueue._advance

    async def advance(self: WaitQueue, ticket: Ticket, fence: int, options: AcquireOptions, retrier: Retrier) -> bool:
        done = await plain(self, ticket, fence, options, retrier)
        return done or rwlock.is_writer(ticket.key) is writers

    swap(stack, WaitQueue, "_advance", advance)


@mutant(
    "readers and writers wait for each other",
    "kazoo #649: a reader waits for writers that came later, and they wait for it",
    "do not end",
    Shape(programs=("w", "r", "w"), hold=1.0),
)
def _(stack: contextlib.ExitStack) -> None:
    plain = WaitQueue._ahead

    def ahead(self: WaitQueue, fence: int, limit: int) -> Get:
        seen = plain(self, fence, limit)
        return seen._replace(max_create_revision=0) if self._rules.own == b"coord/rwlocks/L/r" else seen

    swap(stack, WaitQueue, "_ahead", ahead)


@mutant(
    "a writer counts writers only",
    "a writer looks for writers in front of it and not for readers",
    "owners|entered before",
    Shape(programs=("r", "w"), hold=1.0),
)
def _(stack: contextlib.ExitStack) -> None:
    plain = WaitQueue.__init__

    def init(self: WaitQueue, port: Any, of: Any) -> None:
        plain(self, port, of)
        if of.own == b"coord/rwlocks/L/w":
            self._rules = of._replace(start=b"coord/rwlocks/L/w/", end=b"coord/rwlocks/L/w0")

    swap(stack, WaitQueue, "__init__", init)


@mutant(
    "everybody wakes",
    "all waiters watch the oldest place instead of the one that keeps them out",
    "two waiters were woken",
    Shape(programs=("w", "w", "w", "r"), hold=1.0),
)
def _(stack: contextlib.ExitStack) -> None:
    async def predecessor(self: WaitQueue, seen: Any, fence: int, retrier: Retrier) -> bytes | None:
        found = (await retrier.txn(Txn(then=(oldest(self),)))).range(0).first
        return None if found is None or found.create_revision >= fence else found.key

    swap(stack, WaitQueue, "_predecessor", predecessor)
