"""Parties and monitors under every fault."""

from __future__ import annotations

import pytest

from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios.membership import MembershipScenario, Shape, build


def test_sampled_schedules_keep_every_promise() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 1500, "hardly anybody joined"


def test_the_schedules_reach_what_is_promised() -> None:
    vanished = masses = missed = 0
    for seed in range(300):
        scenario = build(seed)
        scenario.run()
        vanished += scenario.vanished
        masses += scenario.masses
        missed += scenario.missed
    assert vanished > 30
    assert masses > 10
    assert missed > 0


SHAPES = {
    "one that stays": Shape(joining=(1,), parties=0, waits=1),
    "one that leaves": Shape(joining=(1,), parties=0, waits=0, updates=0, stays=False),
}


@pytest.mark.parametrize("name", SHAPES)
def test_one_fault_at_every_position(name: str) -> None:
    proof.swept(lambda choices: MembershipScenario(choices, SHAPES[name]))
