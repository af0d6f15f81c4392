"""The event under simulated faults."""

from __future__ import annotations

from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios.event import EventScenario, Shape, build


def test_sampled_schedules_keep_the_invariants() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 1000, "too few calls passed"
    assert totals.timeouts > 25, "too few calls timed out"


def test_one_fault_at_every_position() -> None:
    proof.swept(lambda choices: EventScenario(choices, Shape(cycles=1)))
