"""The sequence under simulated faults."""

from __future__ import annotations

from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios.sequence import START, SequenceScenario, Shape, build
from tests.simulation.recipes.simulator.choices import FirstChoices


def test_sampled_schedules_keep_the_invariants() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 2500, "too few calls got an id"
    assert totals.timeouts > 50, "too few calls timed out"


def test_one_fault_at_every_position() -> None:
    proof.swept(lambda choices: SequenceScenario(choices, Shape(calls=4)))


def test_without_faults_there_are_no_gaps() -> None:
    made = SequenceScenario(FirstChoices(), Shape(programs=(2, 1), calls=5))
    made.run()
    assert sorted(made.entered) == list(range(START, START + 15))
