"""Topics under simulated faults."""

from __future__ import annotations

import pytest

from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios.topic import Shape, TopicScenario, build


def test_sampled_schedules_keep_the_invariants() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 2500, "too little was read"


def test_the_schedules_reach_gaps() -> None:
    gaps = 0
    for seed in range(300):
        scenario = build(seed)
        scenario.run()
        gaps += scenario.gaps
    assert gaps > 20


SHAPES = {
    "two publish and trim": Shape(publishers=(1, 1), messages=2, readers=(), late=False, keep=1),
    "one publishes, two read": Shape(publishers=(1,), messages=2, readers=(1,), keep=1),
}


@pytest.mark.parametrize("name", SHAPES)
def test_one_fault_at_every_position(name: str) -> None:
    proof.swept(lambda choices: TopicScenario(choices, SHAPES[name]))
