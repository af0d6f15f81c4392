"""The counter under simulated faults."""

from __future__ import annotations

from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios.counter import CounterScenario, Shape, build


def test_sampled_schedules_keep_the_invariants() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 1000, "too few calls counted"
    assert totals.timeouts > 50, "too few calls timed out"


def test_one_fault_at_every_position() -> None:
    proof.swept(lambda choices: CounterScenario(choices, Shape(calls=1)))
