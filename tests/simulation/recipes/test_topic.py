"""The topic schedules cover gaps."""

from tests.simulation.recipes.scenarios.topic import build


def test_the_schedules_reach_gaps() -> None:
    """The checks for a subscriber that has missed messages prove nothing unless random schedules produce such gaps."""
    gaps = 0
    for seed in range(500):
        scenario = build(seed)
        scenario.run()
        gaps += scenario.gaps

    assert gaps > 20
