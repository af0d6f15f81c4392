"""Several names as one lock under every fault."""

from __future__ import annotations

import pytest

from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios.locks import LocksScenario, Shape, build


def test_sampled_schedules_keep_every_promise() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 750, "hardly anybody entered"
    assert totals.timeouts > 25, "hardly anybody gave up"


SHAPES = {
    "opposite orders": Shape(),
    "giving up in the middle": Shape(programs=(("ab",), ("b",)), limit=0.5, hold=2.0),
}


@pytest.mark.parametrize("name", SHAPES)
def test_one_fault_at_every_position(name: str) -> None:
    proof.swept(lambda choices: LocksScenario(choices, SHAPES[name]))
