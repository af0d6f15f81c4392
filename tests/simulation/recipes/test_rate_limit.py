"""The rate limit under simulated faults and with clocks that differ and jump."""

from __future__ import annotations

from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios.rate_limit import RateLimitScenario, Shape, build


def test_sampled_schedules_keep_the_invariants() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 2500, "too few calls passed"
    assert totals.timeouts > 150, "too few calls timed out"


def test_one_fault_at_every_position() -> None:
    proof.swept(lambda choices: RateLimitScenario(choices, Shape(skews=(0.0, 1.0), calls=3)))
