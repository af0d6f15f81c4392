"""The counter under every fault, and the bugs that the simulator must find."""

from __future__ import annotations

import pytest

from tests.sim import proof
from tests.sim.counter_mutants import MUTANTS
from tests.simulator.choices import FirstChoices
from tests.simulator.scenarios.counter import CounterScenario, Shape, build

SEEDS = 2000
ids = [found.name for found in MUTANTS]


def test_sampled_schedules_keep_every_promise() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 1000, "hardly anybody counted"
    assert totals.timeouts > 50, "hardly anybody gave up"


def test_one_fault_at_every_position() -> None:
    proof.swept(lambda choices: CounterScenario(choices, Shape(calls=1)))


def test_requests() -> None:
    made = CounterScenario(FirstChoices(), Shape(programs=(1,), calls=5))
    sent: list[object] = []
    plain = made.world.net.send

    def send(client: int, request: object, *rest: object) -> object:
        sent.append(request)
        return plain(client, request, *rest)  # type: ignore[arg-type]  # passed on as it came

    made.world.net.send = send  # type: ignore[assignment]  # only counts
    made.run()
    # The grant of the session, the receipt, five changes, the receipt's end.
    assert len(sent) == 8


@pytest.mark.parametrize("found", MUTANTS, ids=ids)
def test_the_bug_is_found(found: proof.Mutant) -> None:
    proof.is_found(found, SEEDS)


@pytest.mark.parametrize("found", MUTANTS, ids=ids)
def test_without_the_bug_the_same_runs_are_clean(found: proof.Mutant) -> None:
    proof.is_clean(found, 30)
