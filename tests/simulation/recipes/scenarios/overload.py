"""Simulates locks and limits whose callers never pause or arrive at random, on a network with latency.

The callers do not wait or have short timeouts, and there may be many more of them than permits. The invariants are
those of each recipe's own scenario, and the progress check of `tests.simulation.recipes.simulator.load`.
"""

import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from coord.recipes.counter import CounterOptions, StoredCounter
from coord.recipes.locks.permits import Demand
from coord.recipes.token_bucket import Rate
from tests.simulation.recipes.scenarios import (
    counter,
    election,
    lock,
    locks,
    once,
    rate_limit,
    rwlock,
    semaphore,
    unique,
)
from tests.simulation.recipes.simulator.choices import Choices, RandomChoices
from tests.simulation.recipes.simulator.scenario import Scenario
from tests.simulation.recipes.simulator.world import Faults, SimClient, SimWorld

type Call = Callable[[SimClient], Awaitable[object]]
type Recipe = Callable[[Choices, Any], tuple[Scenario, list[Call]]]
"""Takes the timeout, and returns a scenario without clients and the calls that each client makes in rotation."""

HOLD = 0.2
MONTH = 30 * 86400.0


def _lock(choices: Choices, limit: float) -> tuple[Scenario, list[Call]]:
    scenario = lock.LockScenario(choices, lock.Shape((), hold=HOLD, limit=limit))
    return scenario, [scenario.contend]


def _semaphore(choices: Choices, limit: float) -> tuple[Scenario, list[Call]]:
    scenario = semaphore.SemaphoreScenario(choices, semaphore.Shape((), hold=HOLD, limit=limit))
    return scenario, [partial(scenario.contend, demand=Demand(3, weight)) for weight in (1, 2)]


def _rwlock(choices: Choices, limit: float) -> tuple[Scenario, list[Call]]:
    scenario = rwlock.RWLockScenario(choices, rwlock.Shape((), hold=HOLD, limit=limit))
    return scenario, [partial(scenario.contend, writes=writes) for writes in (True, True, True, False)]


def _locks(choices: Choices, limit: float) -> tuple[Scenario, list[Call]]:
    scenario = locks.LocksScenario(choices, locks.Shape((), hold=HOLD, limit=limit))
    return scenario, [partial(scenario.contend, names=names) for names in ("ab", "bX")]


def _unique(choices: Choices, limit: float) -> tuple[Scenario, list[Call]]:
    scenario = unique.UniqueScenario(choices, unique.Shape((), hold=HOLD, period=0.0, limit=limit))
    return scenario, [scenario.contend]


def _election(choices: Choices, limit: float) -> tuple[Scenario, list[Call]]:
    scenario = election.ElectionScenario(choices, election.Shape((), hold=HOLD, limit=limit, observers=0))
    return scenario, [scenario.contend]


def _once(choices: Choices, limit: float) -> tuple[Scenario, list[Call]]:
    """Every run fails, because callers no longer contend for a job that is done."""
    scenario = once.OnceScenario(choices, once.Shape((), hold=HOLD, failures=10**9, limit=limit))
    return scenario, [scenario.want]


class _EagerCounter(StoredCounter):
    long_lease = math.inf


def _quota(choices: Choices, limit: float, kind: type[StoredCounter] = StoredCounter) -> tuple[Scenario, list[Call]]:
    scenario = counter.CounterScenario(choices, counter.Shape((), calls=1, call_timeout=limit))
    options = CounterOptions(counter.START, period=MONTH)
    now = scenario.world.clock.now
    return scenario, [lambda client: scenario.count(client, kind(client.backend, b"N", options, now))]


def _rate_limit(choices: Choices, limit: float) -> tuple[Scenario, list[Call]]:
    shape = rate_limit.Shape((), calls=1, rest=0.1, rate=Rate(5.0, 10_000), call_timeout=limit)
    scenario = rate_limit.RateLimitScenario(choices, shape)
    return scenario, [partial(scenario.use, skew=0.0)]


LOCKS: list[Recipe] = [_lock, _semaphore, _rwlock, _locks, _unique, _election, _once]
ENTER_LATE: list[Recipe] = [_lock, _semaphore, _rwlock, _election]
LIMITS: list[Recipe] = [_quota, _rate_limit]


def _two_clients(world: SimWorld, *, latency: float, faults: Faults, fault_spacing: int) -> list[SimClient]:
    world.net.latency = latency
    world.faults = faults
    world.budget = world.choices.number(4)
    world.spread_faults(steps=fault_spacing)
    return [world.add_client(), world.add_client()]


def _loaded(recipe: Recipe, seed: int, *, callers: int, limit: float, latency: float, faults: Faults) -> Scenario:
    scenario, calls = recipe(RandomChoices(seed), limit)
    for client in _two_clients(scenario.world, latency=latency, faults=faults, fault_spacing=25 * callers):
        for number in range(callers):
            scenario.load.add(client, partial(calls[number % len(calls)], client))
    return scenario


def crowd(seed: int) -> Scenario:
    """Return a run in which 16 callers ask for a lock without waiting."""
    return _loaded(LOCKS[seed % len(LOCKS)], seed, callers=8, limit=0, latency=0.1, faults=Faults())


def impatient(seed: int) -> Scenario:
    """Return a run in which a few callers wait for a lock for about as long as it is held."""
    return _loaded(LOCKS[seed % len(LOCKS)], seed, callers=2, limit=0.5, latency=0.01, faults=Faults())


def arriving(seed: int) -> Scenario:
    """Return a run in which about three callers arrive per round trip, and each waits for ten holding times."""
    scenario, calls = ENTER_LATE[seed % len(ENTER_LATE)](RandomChoices(seed), 10 * HOLD)
    scenario.load.successes = 5  # even a starved lock is acquired by chance now and then
    for client in _two_clients(scenario.world, latency=0.2, faults=Faults(), fault_spacing=400):
        scenario.load.add_arrivals(client, [partial(call, client) for call in calls], per_second=4)
    return scenario


def limited(seed: int, recipes: Sequence[Recipe] = LIMITS) -> Scenario:
    """Return a run in which calls with a short timeout need a long lease, which a dead client would leave behind."""
    faults = Faults(crash=0, close=0, cancel=0)
    return _loaded(recipes[seed % len(recipes)], seed, callers=1, limit=0.3, latency=0.01, faults=faults)


def leasing(seed: int) -> Scenario:
    """Like `limited`, but every client requests a lease. Most do not otherwise, so few faults would hit a grant."""
    return limited(seed, [partial(_quota, kind=_EagerCounter)])


def build(seed: int) -> Scenario:
    """Return the scenario for a seed."""
    return (crowd, impatient, limited, arriving)[seed % 4](seed // 4)
