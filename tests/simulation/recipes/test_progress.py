"""Progress under every fault."""

from __future__ import annotations

import pytest

from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios.progress import ProgressScenario, Shape, build


def test_sampled_schedules_keep_every_promise() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 500, "hardly anything ended"


def test_the_schedules_reach_workers_that_vanish() -> None:
    vanished = 0
    for seed in range(200):
        scenario = build(seed)
        scenario.run()
        vanished += scenario.vanished
    assert vanished > 10


SHAPES = {
    "one worker": Shape(workers=(1,), reports=1),
    "begun twice": Shape(workers=(1,), reports=0, turns=2),
}


@pytest.mark.parametrize("name", SHAPES)
def test_one_fault_at_every_position(name: str) -> None:
    proof.swept(lambda choices: ProgressScenario(choices, SHAPES[name]))
