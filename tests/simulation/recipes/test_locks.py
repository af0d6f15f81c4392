"""Several names as one lock under every fault, and the bugs that the simulator must find."""

from __future__ import annotations

import pytest

from tests.sim import proof
from tests.sim.locks_mutants import MUTANTS
from tests.simulator.scenarios.locks import LocksScenario, Shape, build

SEEDS = 4000
ids = [found.name for found in MUTANTS]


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


@pytest.mark.parametrize("found", MUTANTS, ids=ids)
def test_the_bug_is_found(found: proof.Mutant) -> None:
    proof.is_found(found, SEEDS)


@pytest.mark.parametrize("found", MUTANTS, ids=ids)
def test_without_the_bug_the_same_runs_are_clean(found: proof.Mutant) -> None:
    proof.is_clean(found, 30)
