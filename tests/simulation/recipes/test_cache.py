"""The cache under every fault."""

from __future__ import annotations

from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios.cache import CacheScenario, Shape, build


def test_sampled_schedules_keep_every_promise() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 500, "hardly anybody saw what it wrote"


def test_one_fault_at_every_position() -> None:
    proof.swept(lambda choices: CacheScenario(choices, Shape(writes=2)))
