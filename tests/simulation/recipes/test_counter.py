"""The counter under simulated faults."""

from __future__ import annotations

from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios.counter import CounterScenario, Shape, build
from tests.simulation.recipes.simulator.choices import FirstChoices


def test_sampled_schedules_keep_the_invariants() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 1000, "too few calls counted"
    assert totals.timeouts > 50, "too few calls timed out"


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
