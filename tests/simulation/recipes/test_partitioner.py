"""The partitioner under every fault."""

from __future__ import annotations

from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios.partitioner import PartitionerScenario, Shape, build


def test_sampled_schedules_keep_every_promise() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 1000, "hardly any shard came to anybody"
    assert totals.timeouts > 25, "hardly anybody left"


def test_one_fault_at_every_position() -> None:
    proof.swept(lambda choices: PartitionerScenario(choices, Shape(comes=(0.0, 1.0), shards=2, finish=0.5, lasts=3.0)))
