"""Simulates clients that have more callers than they admit, so that faults and timeouts meet callers in memory.

Each run is a recipe's own scenario with more callers, and a limit of two or three. Its invariants still apply. They
check the order by fencing token, and thus only among the callers that have been admitted. A place that is never freed,
or a caller that is never woken, keeps the programs from ending.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from tests.simulation.recipes.scenarios import (
    counter,
    election,
    lock,
    locks,
    once,
    queue,
    rate_limit,
    rlock,
    rwlock,
    semaphore,
    unique,
)
from tests.simulation.recipes.simulator.choices import RandomChoices
from tests.simulation.recipes.simulator.runner import Build
from tests.simulation.recipes.simulator.scenario import Scenario

CROWD = 6


def _reshaped(build_usual: Callable[[int], Any], seed: int, **callers: object) -> Scenario:
    """Return the usual scenario of a seed, with other callers."""
    usual = build_usual(seed)
    usual.world.close()

    shape = replace(usual.shape, **callers)
    scenario: Scenario = type(usual)(RandomChoices(seed), shape, faults=usual.world.faults, budget=usual.world.budget)
    return scenario


def _rate_limit(seed: int) -> Scenario:
    scenario = rate_limit.build(seed)
    client = scenario.world.clients[0]
    for _ in range(CROWD - 1):
        client.start(scenario.use(client, skew=scenario.shape.skews[0]))
    return scenario


RECIPES: dict[str, Build] = {
    "counter": partial(_reshaped, counter.build, programs=(CROWD, 1)),
    "election": partial(_reshaped, election.build, programs=(CROWD, 1)),
    "lock": partial(_reshaped, lock.build, programs=(CROWD, 1)),
    "locks": partial(_reshaped, locks.build, programs=(("ab", "ba", "a", "b", "aX", "abx"), ("bX",))),
    "once": partial(_reshaped, once.build, programs=(CROWD, 1)),
    "queue": partial(_reshaped, queue.build, consumers=(CROWD,)),
    "rate_limit": _rate_limit,
    "rlock": partial(_reshaped, rlock.build, programs=(CROWD, 1)),
    "rwlock": partial(_reshaped, rwlock.build, programs=("wrwrwrwr", "w")),
    "semaphore": partial(_reshaped, semaphore.build, programs=(CROWD, 1)),
    "unique": partial(_reshaped, unique.build, programs=(CROWD, 1)),
}


def crowded(recipe: str, seed: int) -> Scenario:
    """Return a run of one recipe."""
    scenario = RECIPES[recipe](seed)
    scenario.caller_limit = 2 + seed % 2
    return scenario


def build(seed: int) -> Scenario:
    """Return the scenario for a seed."""
    recipe = list(RECIPES)[seed % len(RECIPES)]
    return crowded(recipe, seed // len(RECIPES))
