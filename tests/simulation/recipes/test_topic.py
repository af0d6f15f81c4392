"""Topics under every fault, and the bugs that the simulator must find."""

from __future__ import annotations

import pytest

from tests.sim import proof
from tests.sim.topic_mutants import MUTANTS
from tests.simulator.scenarios.topic import Shape, TopicScenario, build

SEEDS = 3000
ids = [found.name for found in MUTANTS]


def test_sampled_schedules_keep_every_promise() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 2500, "hardly anything was read"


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


@pytest.mark.parametrize("found", MUTANTS, ids=ids)
def test_the_bug_is_found(found: proof.Mutant) -> None:
    proof.is_found(found, SEEDS)


@pytest.mark.parametrize("found", MUTANTS, ids=ids)
def test_without_the_bug_the_same_runs_are_clean(found: proof.Mutant) -> None:
    proof.is_clean(found, 40)
