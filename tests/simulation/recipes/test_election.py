"""The election under every fault, and the bugs that the simulator must find."""

from __future__ import annotations

import pytest

from tests.simulation.recipes import proof
from tests.simulation.recipes.mutants.election import MUTANTS
from tests.simulation.recipes.scenarios.election import ElectionScenario, Shape, build

SEEDS = 4000
ids = [found.name for found in MUTANTS]


def test_sampled_schedules_keep_every_promise() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 1500, "hardly anybody led"
    assert totals.timeouts > 5, "hardly anybody gave up"


SHAPES = {
    "two candidates and an observer": Shape(programs=(1, 1), hold=0.0),
    "a transfer past another": Shape(programs=(3,), transfers=True, observers=0),
}


@pytest.mark.parametrize("name", SHAPES)
def test_one_fault_at_every_position(name: str) -> None:
    proof.swept(lambda choices: ElectionScenario(choices, SHAPES[name]))


@pytest.mark.parametrize("found", MUTANTS, ids=ids)
def test_the_bug_is_found(found: proof.Mutant) -> None:
    proof.is_found(found, SEEDS)


@pytest.mark.parametrize("found", MUTANTS, ids=ids)
def test_without_the_bug_the_same_runs_are_clean(found: proof.Mutant) -> None:
    proof.is_clean(found)
