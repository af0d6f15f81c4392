"""A periodic job under every fault and with clocks that differ and jump.

`scenario.run()` simulates the clients and raises if an invariant is broken. `entered` has the runs that started, and
`skews` is the error of each client's clock in seconds.
"""

from itertools import pairwise

from coord.ops import Get, Txn
from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios.every import PERIOD, EveryScenario, Shape, build
from tests.simulation.recipes.simulator.choices import FirstChoices, RandomChoices
from tests.simulation.recipes.simulator.world import Faults


def test_sampled_schedules_keep_every_promise() -> None:
    """400 seeds run with random faults. The lower bound shows that they did not pass merely because the job
    never ran.
    """
    totals = proof.sampled(build, seeds=400)
    assert totals.entered > 3_000, "too few runs started"


def test_every_slot_is_run_when_nothing_goes_wrong() -> None:
    """With no faults and exact clocks, the due times of successive runs are exactly one period apart."""
    no_faults = Faults(break_off=0, delay=0, cancel=0, crash=0, close=0, pause=0, cut=0, restart=0, compact=0)
    for seed in range(30):
        scenario = EveryScenario(RandomChoices(seed), Shape(skews=(0.0, 0.0)), faults=no_faults)
        scenario.run()

        ran = sorted(scenario._ran)
        assert len(ran) > 15
        assert {later - earlier for earlier, later in pairwise(ran)} == {PERIOD}


def test_requests() -> None:
    """One process runs the job without faults, and the server's transactions and reads are counted."""
    scenario = EveryScenario(FirstChoices(), Shape(skews=(0.0,), keep=3))
    transactions: list[Txn] = []
    original_txn = scenario.world.server.txn

    def counted_txn(request: Txn) -> object:
        transactions.append(request)
        return original_txn(request)

    scenario.world.server.txn = counted_txn

    reads: list[object] = []
    original_range = scenario.world.server.range

    def counted_range(request: Get) -> object:
        reads.append(request)
        return original_range(request)

    scenario.world.server.range = counted_range

    scenario.run()

    # Each run takes two writes, and two reads of the pause and run-now flags. Becoming leader takes two writes
    # and three reads, one of which finds out since when the schedule applies.
    # The other transactions are the keeper's checks of the leader's key.
    assert sum(request.writes for request in transactions) == 2 * len(scenario.entered) + 2
    assert len(reads) == 2 * len(scenario.entered) + 3


def test_one_fault_at_every_position_of_the_first_runs() -> None:
    """The scenario is repeated with each fault at each of the first 60 steps, aimed at the first of two clients."""
    proof.swept(
        lambda choices: EveryScenario(choices, Shape(skews=(0.0, -1.0), length=4.0, quiet=42.0)),
        lambda case: case.client == 0 and case.step <= 60,
    )
