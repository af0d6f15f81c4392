"""The invariants of each recipe hold in sampled schedules and with one fault at every position.

A scenario runs a recipe on simulated clients and a simulated server, and raises if one of the recipe's invariants is
broken. Its shape sets the number of clients and what they do. A schedule is the order of events and faults in one run.
"""

from typing import Any

import pytest

from coord.recipes.queue.gate import QueueGate
from tests.simulation.recipes import proof
from tests.simulation.recipes.scenarios import (
    admission,
    barrier,
    cache,
    config,
    counter,
    double_barrier,
    election,
    event,
    handover,
    latch,
    lock,
    locks,
    membership,
    once,
    overload,
    partitioner,
    pins,
    progress,
    queue,
    queue_outcomes,
    rate_limit,
    registry,
    rlock,
    rwlock,
    semaphore,
    stm,
    topic,
    unique,
)
from tests.simulation.recipes.simulator.runner import Build

# Number of seeds, and lower bounds for the calls that succeed and that time out, so that no run passes vacuously.
SAMPLED: dict[str, tuple[Build, int, int, int]] = {
    "admission": (admission.build, 550, 2500, 500),
    "barrier": (barrier.build, 500, 500, 25),
    "cache": (cache.build, 500, 500, 0),
    "config": (config.build, 500, 1200, 0),
    "counter": (counter.build, 500, 1000, 50),
    "counter_crowd": (counter.crowd, 300, 2000, 200),
    "double_barrier": (double_barrier.build, 500, 500, 25),
    "election": (election.build, 500, 1500, 5),
    "event": (event.build, 500, 1000, 25),
    "handover": (handover.build, 300, 500, 25),
    "latch": (latch.build, 500, 1000, 25),
    "lock": (lock.build, 500, 850, 25),
    "locks": (locks.build, 500, 750, 25),
    "membership": (membership.build, 500, 1500, 0),
    "once": (once.build, 500, 450, 50),
    "overload": (overload.build, 40, 1000, 1000),
    "partitioner": (partitioner.build, 500, 1000, 25),
    "pins": (pins.build, 400, 800, 25),
    "progress": (progress.build, 500, 500, 0),
    "queue": (queue.build, 300, 750, 0),
    "queue_outcomes": (queue_outcomes.build, 100, 600, 0),
    "rate_limit": (rate_limit.build, 300, 1500, 100),
    "registry": (registry.build, 500, 1300, 0),
    "registry_outages": (registry.outages, 100, 200, 0),
    "rlock": (rlock.build, 500, 750, 25),
    "rwlock": (rwlock.build, 500, 1000, 50),
    "semaphore": (semaphore.build, 500, 1000, 25),
    "semaphore_long_queue": (semaphore.long_queue, 10, 200, 10),
    "stm": (stm.build, 500, 1500, 25),
    "topic": (topic.build, 500, 2500, 0),
    "unique": (unique.build, 500, 750, 50),
}

# The shapes of each scenario that run once for every fault at every step.
SWEPT: dict[type[Any], dict[str, object]] = {
    barrier.BarrierScenario: {"default": barrier.Shape(cycles=1, hold=1.0)},
    cache.CacheScenario: {"default": cache.Shape(writes=2)},
    config.ConfigScenario: {
        "one writer": config.Shape(writers=1, changes=2, strangers=()),
        "two writers": config.Shape(writers=2, changes=1, strangers=(), hold=0.0, keep=2),
        "a stranger and a rollback": config.Shape(writers=1, changes=1, rollbacks=True, strangers=("500",), hold=0.0),
    },
    counter.CounterScenario: {"default": counter.Shape(calls=1), "expiring": counter.Shape(calls=1, ttl=12.0)},
    double_barrier.DoubleBarrierScenario: {"default": double_barrier.Shape()},
    election.ElectionScenario: {
        "two candidates and an observer": election.Shape(programs=(1, 1), hold=0.0),
    },
    event.EventScenario: {"default": event.Shape(cycles=1)},
    handover.HandoverScenario: {"default": handover.Shape(adopters=(1,), waiters=0, hold=0.0)},
    latch.LatchScenario: {"default": latch.Shape(counters=(1,), calls=2, count=2)},
    lock.LockScenario: {
        "two clients": lock.Shape(programs=(1, 1)),
        "two threads of one client": lock.Shape(programs=(2,)),
        "giving up in the queue": lock.Shape(programs=(1, 1), limit=0.5, hold=2.0),
        "giving up and reusing the key": lock.Shape(programs=(1, 1), cycles=2, limit=3.0, hold=6.0),
        "not waiting": lock.Shape(programs=(1, 1), limit=0, hold=2.0),
        "again and again": lock.Shape(programs=(1, 1), cycles=2, hold=0.0),
    },
    locks.LocksScenario: {
        "opposite orders": locks.Shape(),
        "giving up in the middle": locks.Shape(programs=(("ab",), ("b",)), limit=0.5, hold=2.0),
    },
    membership.MembershipScenario: {
        "one that stays": membership.Shape(joining=(1,), parties=0, waits=1),
        "one that leaves": membership.Shape(joining=(1,), parties=0, waits=0, updates=0, stays=False),
    },
    once.OnceScenario: {"default": once.Shape(programs=(1, 1), hold=0.0)},
    partitioner.PartitionerScenario: {"default": partitioner.Shape(comes=(0.0, 1.0), shards=2, finish=0.5, lasts=3.0)},
    pins.PinnedLockScenario: {"default": lock.Shape(programs=(1, 1), hold=0.0)},
    progress.ProgressScenario: {
        "one worker": progress.Shape(workers=(1,), reports=1),
        "begun twice": progress.Shape(workers=(1,), reports=0, turns=2),
    },
    queue.QueueScenario: {
        "a key, room for one, and a gate": queue.Shape(
            producers=(1,), consumers=(1,), keys=("a",), capacity=1, gate=QueueGate(count=1), work=0.0, call_timeout=1.0
        ),
        "a worker": queue.Shape(producers=(1,), together=2, consumers=(1,), slots=2, work=0.0, call_timeout=1.0),
        "a worker on etcd": queue.Shape(consumers=(1,), slots=1, pause=0.2, work=0.0, call_timeout=1.0, etcd=(True,)),
        "two consumers": queue.Shape(producers=(1,), consumers=(2,), work=0.0, call_timeout=1.0),
    },
    rate_limit.RateLimitScenario: {"default": rate_limit.Shape(skews=(0.0, 1.0), calls=1, sizes=(2,))},
    registry.RegistryScenario: {
        "one instance that stays": registry.Shape(servers=(1,)),
        "one that leaves": registry.Shape(servers=(1,), stays=False),
        "one that is checked": registry.Shape(servers=(1,), followers=0, checks=True, updates=0, hold=1.0),
        "two of one client, again and again": registry.Shape(servers=(2,), cycles=2, hold=0.0, updates=0),
    },
    rlock.RLockScenario: {
        "two clients": rlock.Shape(),
        "two owners of one client, the outer guard first": rlock.Shape(programs=(2,), inner_first=False),
    },
    rwlock.RWLockScenario: {
        "a reader and a writer": rwlock.Shape(programs=("r", "w")),
        "two readers behind a writer": rwlock.Shape(programs=("w", "rr"), hold=0.0),
        "giving up in the queue": rwlock.Shape(programs=("w", "r"), limit=0.5, hold=2.0),
    },
    semaphore.SemaphoreScenario: {
        "one permit": semaphore.Shape(programs=(1, 1), demands=((1, 1),)),
        "two of two and one that waits": semaphore.Shape(programs=(1, 2), hold=0.0),
        "two limits": semaphore.Shape(programs=(1, 1), demands=((20, 9), (10, 2)), hold=2.0),
    },
    stm.StmScenario: {"default": stm.Shape(transactions=1)},
    topic.TopicScenario: {
        "two publish and trim": topic.Shape(publishers=(1, 1), messages=2, readers=(), late=False, keep=1),
        "one publishes, two read": topic.Shape(publishers=(1,), messages=2, readers=(1,), keep=1),
    },
    unique.UniqueScenario: {"default": unique.Shape(programs=(1, 1), hold=0.0)},
}


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    """Do not log the thousands of invalid configurations."""
    caplog.set_level("CRITICAL", "coord.config")


@pytest.mark.parametrize("recipe", SAMPLED)
def test_sampled_schedules(recipe: str) -> None:
    """Each seed gives a different schedule. The lower bounds show that enough calls succeeded and timed out to prove
    something.
    """
    build, seeds, entered, timeouts = SAMPLED[recipe]
    totals = proof.sampled(build, seeds)
    assert totals.entered > entered, "too few calls succeeded"
    assert totals.timeouts >= timeouts, "too few calls timed out"


@pytest.mark.parametrize(("scenario", "shape"), [(scenario, shape) for scenario in SWEPT for shape in SWEPT[scenario]])
def test_one_fault_at_every_position(scenario: type[Any], shape: str) -> None:
    """The scenario is repeated with each kind of fault at each of its steps. `swept` fails on the first broken
    invariant.
    """
    proof.swept(lambda choices: scenario(choices, SWEPT[scenario][shape]))
