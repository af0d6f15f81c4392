"""The rate limit under simulated faults and with clocks that differ and jump."""

from __future__ import annotations

from coord.recipes.rate_limit import Rate
from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios.rate_limit import RateLimitScenario, Shape, build
from tests.simulation.recipes.simulator.choices import FirstChoices


def test_sampled_schedules_keep_the_invariants() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 2500, "too few calls passed"
    assert totals.timeouts > 150, "too few calls timed out"


def test_one_fault_at_every_position() -> None:
    proof.swept(lambda choices: RateLimitScenario(choices, Shape(skews=(0.0, 1.0), calls=3)))


def test_the_rate_is_reached_and_each_call_is_one_request() -> None:
    made = RateLimitScenario(FirstChoices(), Shape(skews=(0.0,), calls=11, rate=Rate(2.0, 3)))
    sent: list[object] = []
    plain = made.world.net.send

    def send(client: int, request: object, *rest: object) -> object:
        sent.append(request)
        return plain(client, request, *rest)  # type: ignore[arg-type]  # passed on as it came

    made.world.net.send = send  # type: ignore[assignment]  # only counts
    made.run()
    first = made.entered[0]
    assert [round(at - first, 3) for at in made.entered] == [0, 0, 0, *(0.5 * each for each in range(1, 9))]
    assert len(sent) == 11
