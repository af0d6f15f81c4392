"""The sequence under every fault, and the bugs that the simulator must find."""

from __future__ import annotations

import pytest

from tests.sim import proof
from tests.sim.sequence_mutants import MUTANTS
from tests.simulator.choices import FirstChoices
from tests.simulator.scenarios.sequence import START, SequenceScenario, Shape, build

SEEDS = 2000
ids = [found.name for found in MUTANTS]


def test_sampled_schedules_keep_every_promise() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 2500, "hardly anybody got an id"
    assert totals.timeouts > 50, "hardly anybody gave up"


def test_one_fault_at_every_position() -> None:
    proof.swept(lambda choices: SequenceScenario(choices, Shape(calls=4)))


def test_without_faults_there_are_no_gaps() -> None:
    made = SequenceScenario(FirstChoices(), Shape(programs=(2, 1), calls=5))
    made.run()
    assert sorted(made.entered) == list(range(START, START + 15))


@pytest.mark.parametrize("found", MUTANTS, ids=ids)
def test_the_bug_is_found(found: proof.Mutant) -> None:
    proof.is_found(found, SEEDS)


@pytest.mark.parametrize("found", MUTANTS, ids=ids)
def test_without_the_bug_the_same_runs_are_clean(found: proof.Mutant) -> None:
    proof.is_clean(found, 30)
