"""Unique work under every fault."""

from __future__ import annotations

from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios.unique import Shape, UniqueScenario, build


def test_sampled_schedules_keep_every_promise() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 750, "hardly anybody ran it"
    assert totals.timeouts > 50, "hardly anybody gave up"


def test_one_fault_at_every_position() -> None:
    proof.swept(lambda choices: UniqueScenario(choices, Shape(programs=(1, 1), hold=0.0)))
