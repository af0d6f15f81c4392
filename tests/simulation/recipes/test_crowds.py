"""Callers that reach a barrier or a latch together do not take turns, on a network with a round trip of 60 ms."""

from unittest.mock import patch

import pytest

from coord.ops import Txn
from tests.simulation.recipes.scenarios import barrier, latch
from tests.simulation.recipes.simulator.choices import RandomChoices

LATENCY = 0.03  # in each direction


@pytest.mark.parametrize("parties", [32, 100])
def test_a_round_takes_at_most_five_commits_for_each_party(parties: int) -> None:
    shape = barrier.Shape(members=(parties // 2, parties // 2), parties=parties, cycles=1)
    scenario = barrier.BarrierScenario(RandomChoices(0), shape)
    scenario.world.net.latency = LATENCY
    scenario.world.repeats_writes = False
    server = scenario.world.server

    with patch.object(server, "txn", wraps=server.txn) as txn:
        scenario.run()

    assert sorted(arrival.position for arrival in scenario.entered) == list(range(parties))
    commits = sum(call.args[0].writes for call in txn.call_args_list)
    assert 3 * parties <= commits <= 5 * parties


def test_a_hundred_callers_count_down_within_the_default_timeout() -> None:
    shape = latch.Shape(counters=(50, 50), calls=1, count=100, patience=5.0)
    scenario = latch.LatchScenario(RandomChoices(0), shape)
    scenario.world.net.latency = LATENCY

    scenario.run()

    assert sorted(scenario.entered) == [0, *range(100)]  # the waiter adds a 0


@pytest.mark.parametrize(("steps", "has_branches"), [(1, True), (10, False)])
def test_only_small_amounts_are_sent_with_branches(steps: int, has_branches: bool) -> None:
    """Large amounts would skip most branches, which would then only make each failed attempt more expensive."""
    shape = latch.Shape(counters=(5, 5), calls=1, steps=steps, count=10 * steps)
    scenario = latch.LatchScenario(RandomChoices(0), shape)
    scenario.world.net.latency = LATENCY
    server = scenario.world.server

    with patch.object(server, "txn", wraps=server.txn) as txn:
        scenario.run()

    fallbacks = [operation for call in txn.call_args_list for operation in call.args[0].otherwise]
    assert any(isinstance(operation, Txn) for operation in fallbacks) is has_branches
