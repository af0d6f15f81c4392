"""Bugs in waiting for a job and in cancelling it, injected one at a time. The simulator must find each of them."""

import contextlib
from collections.abc import Callable
from typing import Any
from unittest.mock import AsyncMock

from coord.ops import Op, Txn
from coord.recipes.queue import admin, job, outcome
from tests.simulation.recipes.proof import Mutants, swap
from tests.simulation.recipes.scenarios.queue import Shape
from tests.simulation.recipes.scenarios.queue_outcomes import OutcomeScenario, build
from tests.simulation.recipes.simulator.choices import RandomChoices
from tests.simulation.recipes.simulator.world import BROKEN_CONNECTIONS

MUTANTS = Mutants()


def racing(seed: int) -> OutcomeScenario:
    """Build a run in which acknowledgements and cancellations coincide, and lose their responses."""
    shape = Shape(producers=(3,), consumers=(1,), work=0.5)
    scenario = OutcomeScenario(RandomChoices(seed), shape, faults=BROKEN_CONNECTIONS, budget=8)
    scenario.world.spread_faults(steps=20)
    return scenario


def cancel_without(stack: contextlib.ExitStack, is_left_out: Callable[[bytes], bool]) -> None:
    """Remove the operations on some keys from the transaction that cancels a job."""
    original = admin._cancellation

    def is_kept(op: Op) -> bool:
        return isinstance(op, Txn) or not is_left_out(op.key)

    def cancellation(*args: Any) -> Txn:
        request = original(*args)
        return request._replace(then=tuple(filter(is_kept, request.then)))

    swap(stack, admin, "_cancellation", cancellation)


@MUTANTS.enter(
    "no claim check",
    "a job that was discarded after its consumer had died reads as acknowledged",
    "as done, but it is discarded",
    build,
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, outcome, "_was_acknowledged", AsyncMock(return_value=True))


@MUTANTS.enter(
    "cancels is not written",
    "a running job that was cancelled reads as acknowledged",
    "as done, but it is cancelled",
    racing,
)
def _(stack: contextlib.ExitStack) -> None:
    cancel_without(stack, lambda key: key.endswith(b"/cancels"))


@MUTANTS.enter(
    "a cancelled job keeps its claim",
    "its consumer can still write and acknowledge",
    "claims job",
    racing,
)
def _(stack: contextlib.ExitStack) -> None:
    cancel_without(stack, lambda key: b"/taken/by/" in key)


@MUTANTS.enter(
    "gone means acknowledged",
    "after a lost response, an ack returns although a cancellation has won",
    "returned, but the job was cancelled",
    racing,
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, job, "was_cancelled", AsyncMock(return_value=False))


@MUTANTS.enter(
    "gone means cancelled",
    "after a lost response, cancel returns True although an acknowledgement has won",
    "cancel returned True",
    racing,
)
def _(stack: contextlib.ExitStack) -> None:
    swap(stack, admin, "was_cancelled", AsyncMock(return_value=True))
