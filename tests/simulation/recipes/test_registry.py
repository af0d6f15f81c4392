"""The registry under every fault."""

from __future__ import annotations

import pytest

from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios.registry import RegistryScenario, Shape, build


def test_sampled_schedules_keep_every_promise() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 1300, "hardly anything was registered"


SHAPES = {
    "one instance that stays": Shape(servers=(1,)),
    "one that leaves": Shape(servers=(1,), stays=False),
    "one that is checked": Shape(servers=(1,), followers=0, checks=True, updates=0, hold=1.0),
    "two of one client, again and again": Shape(servers=(2,), cycles=2, hold=0.0, updates=0),
}


@pytest.mark.parametrize("name", SHAPES)
def test_one_fault_at_every_position(name: str) -> None:
    proof.swept(lambda choices: RegistryScenario(choices, SHAPES[name]))
