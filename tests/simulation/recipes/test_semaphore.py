"""The semaphore under every fault."""

from __future__ import annotations

import pytest

from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios.semaphore import SemaphoreScenario, Shape, build


def test_sampled_schedules_keep_every_promise() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 1000, "hardly anybody entered"
    assert totals.timeouts > 25, "hardly anybody gave up"


SHAPES = {
    "one permit": Shape(programs=(1, 1), permits=1),
    "two of two and one that waits": Shape(programs=(1, 2), permits=2, hold=0.0),
    "the number is lowered": Shape(programs=(1, 1), permits=2, resized=1, hold=2.0),
}


@pytest.mark.parametrize("name", SHAPES)
def test_one_fault_at_every_position(name: str) -> None:
    proof.swept(lambda choices: SemaphoreScenario(choices, SHAPES[name]))
