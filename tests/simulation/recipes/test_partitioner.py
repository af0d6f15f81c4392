"""The partitioner under every fault, and the bugs that the simulator must find."""

from __future__ import annotations

import pytest

from tests.sim import proof
from tests.sim.partitioner_mutants import MUTANTS
from tests.simulator.scenarios.partitioner import PartitionerScenario, Shape, build

SEEDS = 2000
ids = [found.name for found in MUTANTS]


def test_sampled_schedules_keep_every_promise() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 1000, "hardly any shard came to anybody"
    assert totals.timeouts > 25, "hardly anybody left"


def test_one_fault_at_every_position() -> None:
    proof.swept(lambda choices: PartitionerScenario(choices, Shape(comes=(0.0, 1.0), shards=2, finish=0.5, lasts=3.0)))


@pytest.mark.parametrize("found", MUTANTS, ids=ids)
def test_the_bug_is_found(found: proof.Mutant) -> None:
    proof.is_found(found, SEEDS)


@pytest.mark.parametrize("found", MUTANTS, ids=ids)
def test_without_the_bug_the_same_runs_are_clean(found: proof.Mutant) -> None:
    proof.is_clean(found, 10)
