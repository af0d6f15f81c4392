"""The re-entrant lock under every fault."""

from __future__ import annotations

import pytest

from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios.rlock import RLockScenario, Shape, build


def test_sampled_schedules_keep_every_promise() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 750, "hardly anybody entered"
    assert totals.timeouts > 25, "hardly anybody gave up"


SHAPES = {
    "two clients": Shape(),
    "two owners of one client, the outer guard first": Shape(programs=(2,), inner_first=False),
}


@pytest.mark.parametrize("name", SHAPES)
def test_one_fault_at_every_position(name: str) -> None:
    proof.swept(lambda choices: RLockScenario(choices, SHAPES[name]))
