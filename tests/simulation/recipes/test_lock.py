"""The lock under every fault: sampled schedules (a hundred thousand with `make sim`), one fault at every position."""

from __future__ import annotations

from collections import Counter

import pytest

from coord.recipes._base.guard import GuardBase
from tests.simulation.recipes import proof
from tests.simulation.recipes.mutants.lock import MUTANTS
from tests.simulation.recipes.scenarios.lock import LockScenario, Shape, build
from tests.simulation.recipes.simulator.choices import FirstChoices
from tests.simulation.recipes.simulator.world import SimClient

SEEDS = 6000
ids = [found.name for found in MUTANTS]


def test_sampled_schedules_keep_every_promise() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 850, "hardly anybody entered"
    assert totals.timeouts > 25, "hardly anybody gave up"


SHAPES = {
    "two clients": Shape(programs=(1, 1)),
    "two threads of one client": Shape(programs=(2,)),
    "giving up in the queue": Shape(programs=(1, 1), limit=0.5, hold=2.0),
    "not waiting": Shape(programs=(1, 1), limit=0, hold=2.0),
    "again and again": Shape(programs=(1, 1), cycles=2, hold=0.0),
}


@pytest.mark.parametrize("name", SHAPES)
def test_one_fault_at_every_position(name: str) -> None:
    proof.swept(lambda choices: LockScenario(choices, SHAPES[name]))


class Crowd(LockScenario):
    """So many wait for one holder, who lets them all come first; `sent` counts requests by who had it last."""

    step_limit = 100_000

    def __init__(self, waiters: int) -> None:
        super().__init__(FirstChoices(), Shape(programs=(0,) * 10, hold=1.0))
        self.sent: Counter[int] = Counter()
        self.woken: Counter[int] = Counter()  # watchers by the revision that was for them
        world, plain = self.world, self.world.net.send
        for number in range(waiters + 1):
            client = world.clients[number % 10]
            client.start(self.contend(client))
            watchers = client.backend.hub.watchers
            waiting = len(client.programs) - (client is world.clients[0])
            while len(watchers) < 2 * waiting or not all(each.registered for each in watchers.values()):
                world.step()

        def send(client: int, request: object, *rest: object) -> object:
            self.sent[self.entered[-1]] += 1
            return plain(client, request, *rest)  # type: ignore[arg-type]  # passed on as it came

        world.net.send = send  # type: ignore[assignment]  # only counts
        world.woken_checks.append(lambda *_: self.woken.update([world.server.machine.revision]))

    async def body(self, client: SimClient, guard: GuardBase, hold: float) -> None:
        if len(self.entered) == 1:
            await client.backend.sleep(until=client.backend.now() + hold)


def test_each_hand_over_among_a_thousand_wakes_one_and_is_two_requests() -> None:
    crowd = Crowd(1000)
    crowd.run()
    assert len(crowd.entered) == 1001
    assert len(crowd.woken) == 1000
    assert set(crowd.woken.values()) == {1}
    # Its delete, and the look of the one it woke.
    assert [crowd.sent[fence] for fence in crowd.entered] == [2] * 1000 + [1]


@pytest.mark.parametrize("found", MUTANTS, ids=ids)
def test_the_bug_is_found(found: proof.Mutant) -> None:
    proof.is_found(found, SEEDS)


@pytest.mark.parametrize("found", MUTANTS, ids=ids)
def test_without_the_bug_the_same_runs_are_clean(found: proof.Mutant) -> None:
    proof.is_clean(found)
