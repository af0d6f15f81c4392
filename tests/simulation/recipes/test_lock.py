"""The cost of a lock handover."""

from collections import Counter

from coord.recipes._base.ownership.guard import GuardBase
from tests.simulation.recipes.scenarios.lock import LockScenario, Shape
from tests.simulation.recipes.simulator.choices import FirstChoices
from tests.simulation.recipes.simulator.world import SimClient


class Crowd(LockScenario):
    """Several waiters queue behind one holder. `sent` counts the requests by most recent holder."""

    step_limit = 100_000

    def __init__(self, waiters: int) -> None:
        super().__init__(FirstChoices(), Shape(programs=(0,) * 10, hold=1.0))
        self.sent: Counter[int] = Counter()
        self.woken: Counter[int] = Counter()  # watchers by the revision that woke them

        world = self.world
        original = self.world.net.send

        # Start the contenders one by one, each once the previous one waits.
        for number in range(waiters + 1):
            client = world.clients[number % 10]
            client.start(self.contend(client))
            watchers = client.backend.hub.watchers
            waiting = len(client.programs) - (client is world.clients[0])
            while len(watchers) < 2 * waiting or not all(watcher.registered for watcher in watchers.values()):
                world.step()

        def send(client: int, request: object, *rest: object) -> object:
            self.sent[self.entered[-1]] += 1
            return original(client, request, *rest)

        world.net.send = send
        world.woken_checks.append(lambda *_: self.woken.update([world.server.machine.revision]))

    async def body(self, client: SimClient, guard: GuardBase, hold: float) -> None:
        if len(self.entered) == 1:
            await client.backend.sleep(until=client.backend.now() + hold)


def test_each_handover_among_a_thousand_waiters_wakes_one_and_takes_two_requests() -> None:
    """1,000 waiters queue behind one holder on a simulated server. `entered` has the fencing token of each holder,
    `woken` counts the watchers that each release woke, and `sent` the requests until the next holder entered.
    """
    crowd = Crowd(1000)
    crowd.run()

    assert len(crowd.entered) == 1001
    assert len(crowd.woken) == 1000
    assert set(crowd.woken.values()) == {1}

    # The holder's delete, and the woken waiter's read.
    assert [crowd.sent[fence] for fence in crowd.entered] == [2] * 1000 + [1]


def test_a_waiter_needs_no_watch_if_its_turn_comes_while_its_join_is_held() -> None:
    """Three callers join together. The second is first after 0.06 s, within its hold. The third needs a watch."""
    scenario = LockScenario(FirstChoices(), Shape(programs=(1, 2), hold=0.06))
    scenario.world.turns.should_hold = lambda: True
    woken_after: list[int] = []  # how many callers had entered when a watcher was woken
    scenario.world.woken_checks.append(lambda *_: woken_after.append(len(scenario.entered)))

    scenario.run()

    assert len(scenario.entered) == 3
    assert woken_after == [2]
