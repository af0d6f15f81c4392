"""Bugs in barriers and latches. The simulator must find each of them."""

import contextlib
import sys
from collections.abc import Iterable

from coord._backend.watching import WatchTarget
from coord._core.model import KeyValue, RangeResult
from coord.ops import Attribute, Compare, Get, Relation, Txn, exists, missing
from coord.recipes._base.retry import Retrier
from coord.recipes.barriers import barrier, double_barrier, latch
from coord.recipes.barriers.barrier import ASKED, WAITING, Arrival, AsyncBarrier, BarrierState
from coord.recipes.barriers.branches import Branches, write_by_value
from coord.recipes.barriers.double_barrier import DoubleBarrierBase, Mark, parse_marks
from tests.simulation.recipes.proof import Mutants, swap
from tests.simulation.recipes.scenarios.barrier import build as build_barrier
from tests.simulation.recipes.scenarios.double_barrier import build as build_double
from tests.simulation.recipes.scenarios.latch import build as build_latch

MUTANTS = Mutants()
DEAD_PARTY = "had died before another party began"


def write_again(key: bytes, branches: Branches, *, not_yet_applied: Compare) -> tuple[Txn, ...]:
    """Like `write_by_value`, but with a condition that is still true after the first copy of a request."""
    return write_by_value(key, branches, not_yet_applied=exists(not_yet_applied.key))


@MUTANTS.enter("arrives_twice", "a repeated arrival takes the next position too", "applied twice", build_barrier)
def arrives_twice(stack: contextlib.ExitStack) -> None:
    swap(stack, barrier, "write_by_value", write_again)


@MUTANTS.enter("counts_down_twice", "a repeated count-down matches the next branch", "applied twice", build_latch)
def counts_down_twice(stack: contextlib.ExitStack) -> None:
    swap(stack, latch, "write_by_value", write_again)


@MUTANTS.enter("name_counts_twice", "a name counts whenever it arrives", "applied twice|the count is", build_latch)
def name_counts_twice(stack: contextlib.ExitStack) -> None:
    swap(stack, latch, "missing", lambda key: missing(b"none" if b"/arrived/" in key else key))


# --- confirmations at a barrier


@MUTANTS.enter("barrier_unconfirmed", "the last party does not wait for the confirmations", DEAD_PARTY, build_barrier)
def barrier_unconfirmed(stack: contextlib.ExitStack) -> None:
    class Confirmed(BarrierState):
        def __init__(self, keys: RangeResult, revision: int) -> None:
            super().__init__(keys, revision)
            self.unconfirmed = False

    swap(stack, barrier, "BarrierState", Confirmed)


@MUTANTS.enter("barrier_late_copy", "a late copy of an arrival confirms", DEAD_PARTY, build_barrier)
def barrier_late_copy(stack: contextlib.ExitStack) -> None:
    def confirm_if_asked(_barrier: AsyncBarrier, own: Arrival, _state: BarrierState) -> tuple[Txn, ...]:
        is_asked = Compare(own.item.key, Attribute.VALUE, Relation.EQUAL, own.put(ASKED).value)
        return (Txn(compares=(is_asked,), then=(own.put(WAITING),)),)

    swap(stack, AsyncBarrier, "_arrival_if_overtaken", confirm_if_asked)


@MUTANTS.enter("barrier_sleeps", "the last party misses a confirmation before its watch", "still wait", build_barrier)
def barrier_sleeps(stack: contextlib.ExitStack) -> None:
    state_if_changed = barrier._state_if_changed

    async def ignore_confirmations(all_keys: Get, seen: BarrierState, own: Arrival, retrier: Retrier) -> object:
        state = await state_if_changed(all_keys, seen, own, retrier)
        if seen.unconfirmed and state is not None and state.round == seen.round and not state.incomplete:
            return None
        return state

    swap(stack, barrier, "_state_if_changed", ignore_confirmations)


# --- confirmations at a double barrier


@MUTANTS.enter("double_unconfirmed", "a mark counts however old it is", DEAD_PARTY, build_double)
def double_unconfirmed(stack: contextlib.ExitStack) -> None:
    def never_too_old(items: Iterable[KeyValue]) -> list[Mark]:
        return [mark._replace(alive_at=sys.maxsize) for mark in parse_marks(items)]

    swap(stack, double_barrier, "parse_marks", never_too_old)


@MUTANTS.enter("double_late_copy", "a mark confirms as of the time when it is applied", DEAD_PARTY, build_double)
def double_late_copy(stack: contextlib.ExitStack) -> None:
    def alive_when_applied(items: Iterable[KeyValue]) -> list[Mark]:
        return [mark._replace(alive_at=mark.item.mod_revision) for mark in parse_marks(items)]

    swap(stack, double_barrier, "parse_marks", alive_when_applied)


@MUTANTS.enter("double_sleeps", "the party that has asked misses its admission", "still wait", build_double)
def double_sleeps(stack: contextlib.ExitStack) -> None:
    async def wait_for_change(_barrier: object, own: KeyValue, read_revision: int, retrier: Retrier) -> object:
        async def own_if_asked() -> KeyValue | None:
            stored = (await retrier.read(Get(own.key))).first or KeyValue(own.key)
            return None if stored.value else stored

        targets = [WatchTarget(own.key)]
        return await retrier.watch_from_now(targets, read_revision, lambda event: event.item, own_if_asked)

    swap(stack, DoubleBarrierBase, "_wait_for_change", wait_for_change)
