"""The anomalies that weaker isolation allows."""

from tests.simulation.recipes.scenarios.stm import Shape, StmScenario
from tests.simulation.recipes.simulator.choices import RandomChoices
from tests.simulation.recipes.simulator.world import Violation


def test_read_committed_lets_write_skew_and_lost_updates_through() -> None:
    """This shows that the scenario's checks can fail. Movers transfer between accounts, so a lost update changes the
    sum. Guards each drop a duty if the other is still covered, so write skew drops both.
    """
    anomalies = set()
    for seed in range(200):
        # Even seeds try for write skew, and odd seeds for a lost update.
        if seed % 2 == 0:
            shape = Shape(movers=(), guards=2, isolation="read_committed", think=0.3)
        else:
            shape = Shape(movers=(1, 1), guards=0, isolation="read_committed", think=0.3)

        try:
            StmScenario(RandomChoices(seed), shape).run()
        except Violation as violation:
            # Cut off the numbers, as in "the accounts add up to 29" or "a transaction reads {...}".
            anomalies.add(str(violation).split(" to ")[0].split(" {")[0])

    assert "write skew: one duty must remain, but both were deleted" in anomalies
    assert anomalies & {"the accounts add up", "a transaction reads"}
