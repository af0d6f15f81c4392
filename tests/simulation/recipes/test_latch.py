"""The latch under every fault."""

from __future__ import annotations

from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios.latch import LatchScenario, Shape, build


def test_sampled_schedules_keep_every_promise() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 1000, "hardly anybody counted"
    assert totals.timeouts > 25, "hardly anybody gave up"


def test_one_fault_at_every_position() -> None:
    proof.swept(lambda choices: LatchScenario(choices, Shape(counters=(1,), each=2, count=2)))
