"""The barrier under every fault."""

from __future__ import annotations

from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios.barrier import BarrierScenario, Shape, build


def test_sampled_schedules_keep_every_promise() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 500, "hardly anybody met"
    assert totals.timeouts > 25, "hardly anybody gave up"


def test_one_fault_at_every_position() -> None:
    proof.swept(lambda choices: BarrierScenario(choices, Shape(cycles=1, hold=1.0)))
