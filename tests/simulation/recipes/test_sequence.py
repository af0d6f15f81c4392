"""The sequence without faults."""

from __future__ import annotations

from tests.simulation.recipes.scenarios.sequence import START, SequenceScenario, Shape
from tests.simulation.recipes.simulator.choices import FirstChoices


def test_without_faults_there_are_no_gaps() -> None:
    made = SequenceScenario(FirstChoices(), Shape(programs=(2, 1), calls=5))
    made.run()
    assert sorted(made.entered) == list(range(START, START + 15))
