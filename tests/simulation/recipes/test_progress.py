"""The progress schedules cover workers that vanish."""

from tests.simulation.recipes.scenarios.progress import build


def test_the_schedules_reach_workers_that_vanish() -> None:
    """The checks for a worker that disappears without finishing prove nothing unless random schedules produce such
    workers.
    """
    vanished = 0
    for seed in range(200):
        scenario = build(seed)
        scenario.run()
        vanished += scenario.vanished

    assert vanished > 10
