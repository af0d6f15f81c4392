"""The party and monitor schedules cover the rare cases."""

from tests.simulation.recipes.scenarios.membership import build


def test_the_schedules_include_vanished_and_missed_members() -> None:
    """The monitor's checks of VANISHED and MISSED events prove nothing unless random schedules produce such events."""
    vanished = missed = 0
    for seed in range(300):
        scenario = build(seed)
        scenario.run()
        vanished += scenario.vanished
        missed += scenario.missed

    assert vanished > 30
    assert missed > 0
