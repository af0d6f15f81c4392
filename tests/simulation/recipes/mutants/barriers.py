"""Bugs in barriers and latches. The simulator must find each of them."""

from __future__ import annotations

import contextlib

from coord.ops import Compare, Txn, exists
from coord.recipes.barriers import barrier, latch
from coord.recipes.barriers.branches import Branches, write_by_value
from tests.simulation.recipes.proof import Mutants, swap
from tests.simulation.recipes.scenarios.barrier import build as build_barrier
from tests.simulation.recipes.scenarios.latch import build as build_latch

MUTANTS = Mutants()


def write_again(key: bytes, branches: Branches, *, not_yet_applied: Compare) -> tuple[Txn, ...]:
    """Like `write_by_value`, but with a condition that is still true after the first copy of a request."""
    return write_by_value(key, branches, not_yet_applied=exists(not_yet_applied.key))


@MUTANTS.enter("arrives_twice", "a repeated arrival takes the next position too", "applied twice", build_barrier)
def arrives_twice(stack: contextlib.ExitStack) -> None:
    swap(stack, barrier, "write_by_value", write_again)


@MUTANTS.enter("counts_down_twice", "a repeated count-down matches the next branch", "applied twice", build_latch)
def counts_down_twice(stack: contextlib.ExitStack) -> None:
    swap(stack, latch, "write_by_value", write_again)
