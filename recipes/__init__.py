"""The recipes. This list is their table of contents: each is a method of the clients, and a function of `coord`."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import coord.lazy
from coord.recipes._method import kept_recipe, recipe

if TYPE_CHECKING:
    import coord.recipes.barrier
    import coord.recipes.cache
    import coord.recipes.config
    import coord.recipes.counter
    import coord.recipes.cyclic_barrier
    import coord.recipes.discover
    import coord.recipes.double_barrier
    import coord.recipes.election
    import coord.recipes.every
    import coord.recipes.latch
    import coord.recipes.lock
    import coord.recipes.lock_graph
    import coord.recipes.locks
    import coord.recipes.monitor
    import coord.recipes.once
    import coord.recipes.partitioner
    import coord.recipes.party
    import coord.recipes.progress
    import coord.recipes.queue
    import coord.recipes.rate_limit
    import coord.recipes.register
    import coord.recipes.rlock
    import coord.recipes.rwlock
    import coord.recipes.semaphore
    import coord.recipes.sequence
    import coord.recipes.serving
    import coord.recipes.stm
    import coord.recipes.synchronized
    import coord.recipes.topic
    import coord.recipes.unique
else:
    __getattr__ = partial(coord.lazy.load_attribute, __name__)


class AsyncRecipes:
    """What a client has besides etcd's own calls."""

    # one at a time
    lock = recipe(lambda: coord.recipes.lock.AsyncLock)
    rlock = recipe(lambda: coord.recipes.rlock.AsyncRLock)
    rwlock = recipe(lambda: coord.recipes.rwlock.AsyncRWLock)
    semaphore = recipe(lambda: coord.recipes.semaphore.AsyncSemaphore)
    locks = recipe(lambda: coord.recipes.locks.AsyncLocks)
    synchronized = recipe(lambda: coord.recipes.synchronized.async_synchronized)
    lock_graph = recipe(lambda: coord.recipes.lock_graph.async_lock_graph)

    # one of many
    election = recipe(lambda: coord.recipes.election.AsyncElection)
    once = recipe(lambda: coord.recipes.once.AsyncOnce)
    unique = recipe(lambda: coord.recipes.unique.AsyncUnique)
    every = recipe(lambda: coord.recipes.every.AsyncEvery)
    partitioner = recipe(lambda: coord.recipes.partitioner.AsyncPartitioner)

    # services
    register = kept_recipe(lambda: coord.recipes.register.AsyncRegistration)
    service = recipe(lambda: coord.recipes.register.AsyncService)
    serving = recipe(lambda: coord.recipes.serving.AsyncServing)
    discover = recipe(lambda: coord.recipes.discover.AsyncView)
    instances = recipe(lambda: coord.recipes.discover.async_instances)
    party = recipe(lambda: coord.recipes.party.AsyncParty)
    monitor = recipe(lambda: coord.recipes.monitor.AsyncMonitor)

    # configuration and data
    if TYPE_CHECKING:  # in a lambda, pyright replaces the type of the model by its default
        config = recipe.of(coord.recipes.config.AsyncConfig)
    else:
        config = recipe(lambda: coord.recipes.config.AsyncConfig)
    cache = recipe(lambda: coord.recipes.cache.AsyncKeyCache)
    stm = recipe(lambda: coord.recipes.stm.async_stm)
    counter = recipe(lambda: coord.recipes.counter.AsyncCounter)
    sequence = recipe(lambda: coord.recipes.sequence.AsyncSequence)
    rate_limit = recipe(lambda: coord.recipes.rate_limit.AsyncRateLimit)

    # work and messages
    queue = recipe(lambda: coord.recipes.queue.AsyncQueue)
    priority_queue = recipe(lambda: coord.recipes.queue.AsyncPriorityQueue)
    delay_queue = recipe(lambda: coord.recipes.queue.AsyncDelayQueue)
    gated_queue = recipe(lambda: coord.recipes.queue.AsyncGatedQueue)
    topic = recipe(lambda: coord.recipes.topic.AsyncTopic)
    progress = recipe(lambda: coord.recipes.progress.AsyncProgress)

    # waiting for each other
    barrier = recipe(lambda: coord.recipes.barrier.AsyncBarrier)
    latch = recipe(lambda: coord.recipes.latch.AsyncLatch)
    double_barrier = recipe(lambda: coord.recipes.double_barrier.AsyncDoubleBarrier)
    cyclic_barrier = recipe(lambda: coord.recipes.cyclic_barrier.AsyncCyclicBarrier)
