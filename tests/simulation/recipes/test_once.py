"""Run-once jobs: a regression test, and the number of requests.

`run()` simulates the clients and raises if an invariant is broken. `build(seed)` makes a scenario with random faults.
"""

from tests.simulation.recipes.scenarios.once import OnceScenario, Shape, build
from tests.simulation.recipes.simulator.choices import FirstChoices


def test_a_lease_that_ends_while_the_beginning_is_recorded() -> None:
    # Regression: the body was entered although the response arrived after the lease had expired.
    build(320).run()


def test_requests() -> None:
    """One simulated client runs the job without faults or competitors, and everything that it sends is counted."""
    scenario = OnceScenario(FirstChoices(), Shape(programs=(1,), hold=0.0))
    sent: list[object] = []
    original = scenario.world.net.send

    def send(client: int, request: object, *rest: object) -> object:
        sent.append(request)
        return original(client, request, *rest)

    scenario.world.net.send = send
    scenario.run()

    # A read, the session grant, the creation, the start and end records, and the release.
    assert len(sent) == 6
