"""The blocking form of `coord.recipes`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import coord.lazy
from coord.recipes._method import kept_recipe, recipe

if TYPE_CHECKING:
    import coord.recipes.blocking.barrier
    import coord.recipes.blocking.cache
    import coord.recipes.blocking.config
    import coord.recipes.blocking.counter
    import coord.recipes.blocking.cyclic_barrier
    import coord.recipes.blocking.discover
    import coord.recipes.blocking.double_barrier
    import coord.recipes.blocking.election
    import coord.recipes.blocking.every
    import coord.recipes.blocking.latch
    import coord.recipes.blocking.lock
    import coord.recipes.blocking.lock_graph
    import coord.recipes.blocking.locks
    import coord.recipes.blocking.monitor
    import coord.recipes.blocking.once
    import coord.recipes.blocking.partitioner
    import coord.recipes.blocking.party
    import coord.recipes.blocking.progress
    import coord.recipes.blocking.queue
    import coord.recipes.blocking.rate_limit
    import coord.recipes.blocking.register
    import coord.recipes.blocking.rlock
    import coord.recipes.blocking.rwlock
    import coord.recipes.blocking.semaphore
    import coord.recipes.blocking.sequence
    import coord.recipes.blocking.serving
    import coord.recipes.blocking.stm
    import coord.recipes.blocking.synchronized
    import coord.recipes.blocking.topic
    import coord.recipes.blocking.unique
else:
    __getattr__ = partial(coord.lazy.load_attribute, __name__)


class Recipes:
    """What a client has besides etcd's own calls."""

    # one at a time
    lock = recipe(lambda: coord.recipes.blocking.lock.Lock)
    rlock = recipe(lambda: coord.recipes.blocking.rlock.RLock)
    rwlock = recipe(lambda: coord.recipes.blocking.rwlock.RWLock)
    semaphore = recipe(lambda: coord.recipes.blocking.semaphore.Semaphore)
    locks = recipe(lambda: coord.recipes.blocking.locks.Locks)
    synchronized = recipe(lambda: coord.recipes.blocking.synchronized.synchronized)
    lock_graph = recipe(lambda: coord.recipes.blocking.lock_graph.lock_graph)

    # one of many
    election = recipe(lambda: coord.recipes.blocking.election.Election)
    once = recipe(lambda: coord.recipes.blocking.once.Once)
    unique = recipe(lambda: coord.recipes.blocking.unique.Unique)
    every = recipe(lambda: coord.recipes.blocking.every.Every)
    partitioner = recipe(lambda: coord.recipes.blocking.partitioner.Partitioner)

    # services
    register = kept_recipe(lambda: coord.recipes.blocking.register.Registration)
    service = recipe(lambda: coord.recipes.blocking.register.Service)
    serving = recipe(lambda: coord.recipes.blocking.serving.Serving)
    discover = recipe(lambda: coord.recipes.blocking.discover.View)
    instances = recipe(lambda: coord.recipes.blocking.discover.instances)
    party = recipe(lambda: coord.recipes.blocking.party.Party)
    monitor = recipe(lambda: coord.recipes.blocking.monitor.Monitor)

    # configuration and data
    if TYPE_CHECKING:  # in a lambda, pyright replaces the type of the model by its default
        config = recipe.of(coord.recipes.blocking.config.Config)
    else:
        config = recipe(lambda: coord.recipes.blocking.config.Config)
    cache = recipe(lambda: coord.recipes.blocking.cache.KeyCache)
    stm = recipe(lambda: coord.recipes.blocking.stm.stm)
    counter = recipe(lambda: coord.recipes.blocking.counter.Counter)
    sequence = recipe(lambda: coord.recipes.blocking.sequence.Sequence)
    rate_limit = recipe(lambda: coord.recipes.blocking.rate_limit.RateLimit)

    # work and messages
    queue = recipe(lambda: coord.recipes.blocking.queue.Queue)
    priority_queue = recipe(lambda: coord.recipes.blocking.queue.PriorityQueue)
    delay_queue = recipe(lambda: coord.recipes.blocking.queue.DelayQueue)
    gated_queue = recipe(lambda: coord.recipes.blocking.queue.GatedQueue)
    topic = recipe(lambda: coord.recipes.blocking.topic.Topic)
    progress = recipe(lambda: coord.recipes.blocking.progress.Progress)

    # waiting for each other
    barrier = recipe(lambda: coord.recipes.blocking.barrier.Barrier)
    latch = recipe(lambda: coord.recipes.blocking.latch.Latch)
    double_barrier = recipe(lambda: coord.recipes.blocking.double_barrier.DoubleBarrier)
    cyclic_barrier = recipe(lambda: coord.recipes.blocking.cyclic_barrier.CyclicBarrier)
