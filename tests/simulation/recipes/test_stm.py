"""Transactions under simulated faults, the bugs that the simulator must find, and what weaker levels let through."""

from __future__ import annotations

from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios.stm import Shape, StmScenario, build
from tests.simulation.recipes.simulator.choices import RandomChoices
from tests.simulation.recipes.simulator.world import Violation


def test_sampled_schedules_keep_the_invariants() -> None:
    totals = proof.sampled(build, 500)
    assert totals.entered > 1500, "too little was done"
    assert totals.timeouts > 25, "too little was not done"


def test_one_fault_at_every_position() -> None:
    proof.swept(lambda choices: StmScenario(choices, Shape(each=1)))


def test_read_committed_lets_write_skew_and_lost_updates_through() -> None:
    said = set()
    for seed in range(200):
        movers, guards = (((), 2), ((1, 1), 0))[seed % 2]
        shape = Shape(movers=movers, guards=guards, isolation="read_committed", think=0.3)
        try:
            StmScenario(RandomChoices(seed), shape).run()
        except Violation as violation:
            said.add(str(violation).split(" to ")[0].split(" {")[0])
    assert "nobody does either duty" in said
    assert said & {"the accounts add up", "a transaction reads"}
