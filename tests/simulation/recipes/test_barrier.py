"""The barrier under simulated faults."""

from __future__ import annotations

from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios.barrier import BarrierScenario, Shape, build


def test_sampled_schedules_keep_the_invariants() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 500, "too few calls met"
    assert totals.timeouts > 25, "too few calls timed out"


def test_one_fault_at_every_position() -> None:
    proof.swept(lambda choices: BarrierScenario(choices, Shape(cycles=1, hold=1.0)))
