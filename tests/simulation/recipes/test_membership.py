"""Parties and monitors under every fault, and the bugs that the simulator must find."""

from __future__ import annotations

import pytest

from tests.sim import proof
from tests.sim.membership_mutants import MUTANTS
from tests.simulator.scenarios.membership import MembershipScenario, Shape, build

SEEDS = 3000
ids = [found.name for found in MUTANTS]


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


@pytest.mark.parametrize("found", MUTANTS, ids=ids)
def test_the_bug_is_found(found: proof.Mutant) -> None:
    proof.is_found(found, SEEDS)


@pytest.mark.parametrize("found", MUTANTS, ids=ids)
def test_without_the_bug_the_same_runs_are_clean(found: proof.Mutant) -> None:
    proof.is_clean(found, 40)
