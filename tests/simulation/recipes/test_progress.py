"""Progress under every fault, and the bugs that the simulator must find."""

from __future__ import annotations

import pytest

from tests.sim import proof
from tests.sim.progress_mutants import MUTANTS
from tests.simulator.scenarios.progress import ProgressScenario, Shape, build

SEEDS = 3000
ids = [found.name for found in MUTANTS]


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


@pytest.mark.parametrize("found", MUTANTS, ids=ids)
def test_the_bug_is_found(found: proof.Mutant) -> None:
    proof.is_found(found, SEEDS)


@pytest.mark.parametrize("found", MUTANTS, ids=ids)
def test_without_the_bug_the_same_runs_are_clean(found: proof.Mutant) -> None:
    proof.is_clean(found, 40)
