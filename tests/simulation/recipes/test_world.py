"""The simulator itself is deterministic and counts correctly."""

import pytest

from tests.simulation.recipes.scenarios import lock
from tests.simulation.recipes.scenarios.lock import LockScenario
from tests.simulation.recipes.simulator import runner as sim
from tests.simulation.recipes.simulator.choices import FirstChoices
from tests.simulation.recipes.simulator.world import SimWorld, Violation


def test_the_same_seed_gives_the_same_run() -> None:
    """Two runs of a seed must make the same choices, admit the same lock holders and end at the same virtual time."""
    for seed in range(40):
        runs = [lock.build(seed) for _ in range(2)]
        for run in runs:
            run.run()

        assert runs[0].world.choices.trace == runs[1].world.choices.trace
        assert runs[0].entered == runs[1].entered
        assert runs[0].world.clock.now() == runs[1].world.clock.now()


def test_a_world_without_work_reports_a_deadlock() -> None:
    """The only coroutine waits without a deadline for something that never happens. After its first step, no event is
    left.
    """
    world = SimWorld(FirstChoices())
    client = world.add_client()

    async def wait() -> None:
        await client.backend._wait(lambda: None, lambda post: lambda: None, until=None)

    client.start(wait())
    world.step()

    with pytest.raises(Violation, match="deadlock"):
        world.step()
    world.close()


def test_the_command_prints_the_seed_of_a_failure(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Seed 3 is made to fail. A run of five seeds must print the command that repeats it, and a run of two
    must pass.
    """
    original = lock.build

    def broken(seed: int) -> LockScenario:
        scenario = original(seed)
        if seed == 3:
            scenario.world.idle_checks.append(_fail)
            scenario.world.interfere = lambda step: _fail()
        return scenario

    monkeypatch.setattr(lock, "build", broken)
    assert sim.main(["lock", "--schedules", "5"]) == 1

    reported = capsys.readouterr().out
    assert "seed 3: python -m tests.simulation.recipes lock --schedules 1 --seed 3" in reported
    assert "5 distinct schedules" in reported
    assert "1 violations" in reported

    assert sim.main(["lock", "--schedules", "2"]) == 0


def _fail() -> None:
    raise Violation("asked for")
