"""The recipes as functions of the default client; generated."""

from typing import TYPE_CHECKING

from coord.defaults import bound_at_call
from coord.sync import default, default_or_later

if TYPE_CHECKING:
    from coord.recipes.blocking.barrier import Barrier
    from coord.recipes.blocking.cache import KeyCache
    from coord.recipes.blocking.config import Config
    from coord.recipes.blocking.counter import Counter
    from coord.recipes.blocking.cyclic_barrier import CyclicBarrier
    from coord.recipes.blocking.discover import View
    from coord.recipes.blocking.double_barrier import DoubleBarrier
    from coord.recipes.blocking.election import Election
    from coord.recipes.blocking.every import Every
    from coord.recipes.blocking.latch import Latch
    from coord.recipes.blocking.lock import Lock
    from coord.recipes.blocking.locks import Locks
    from coord.recipes.blocking.monitor import Monitor
    from coord.recipes.blocking.once import Once
    from coord.recipes.blocking.partitioner import Partitioner
    from coord.recipes.blocking.party import Party
    from coord.recipes.blocking.progress import Progress
    from coord.recipes.blocking.queue import DelayQueue, GatedQueue, PriorityQueue, Queue
    from coord.recipes.blocking.rate_limit import RateLimit
    from coord.recipes.blocking.register import Registration, Service
    from coord.recipes.blocking.rlock import RLock
    from coord.recipes.blocking.rwlock import RWLock
    from coord.recipes.blocking.semaphore import Semaphore
    from coord.recipes.blocking.sequence import Sequence
    from coord.recipes.blocking.serving import Serving
    from coord.recipes.blocking.topic import Topic
    from coord.recipes.blocking.unique import Unique

    __all__: list[str] = [
        "Barrier",
        "Config",
        "Counter",
        "CyclicBarrier",
        "DelayQueue",
        "DoubleBarrier",
        "Election",
        "Every",
        "GatedQueue",
        "KeyCache",
        "Latch",
        "Lock",
        "Locks",
        "Monitor",
        "Once",
        "Partitioner",
        "Party",
        "PriorityQueue",
        "Progress",
        "Queue",
        "RLock",
        "RWLock",
        "RateLimit",
        "Registration",
        "Semaphore",
        "Sequence",
        "Service",
        "Serving",
        "Topic",
        "Unique",
        "View",
        "barrier",
        "cache",
        "config",
        "counter",
        "cyclic_barrier",
        "delay_queue",
        "discover",
        "double_barrier",
        "election",
        "every",
        "gated_queue",
        "instances",
        "latch",
        "lock",
        "lock_graph",
        "locks",
        "monitor",
        "once",
        "partitioner",
        "party",
        "priority_queue",
        "progress",
        "queue",
        "rate_limit",
        "register",
        "rlock",
        "rwlock",
        "semaphore",
        "sequence",
        "service",
        "serving",
        "stm",
        "synchronized",
        "topic",
        "unique",
    ]

    lock = bound_at_call(default.lock, default_or_later)
    rlock = bound_at_call(default.rlock, default_or_later)
    rwlock = bound_at_call(default.rwlock, default_or_later)
    semaphore = bound_at_call(default.semaphore, default_or_later)
    locks = bound_at_call(default.locks, default_or_later)
    synchronized = default.synchronized
    lock_graph = bound_at_call(default.lock_graph, default_or_later)
    election = default.election
    once = default.once
    unique = default.unique
    every = default.every
    partitioner = bound_at_call(default.partitioner, default_or_later)
    register = bound_at_call(default.register, default_or_later)
    service = default.service
    serving = bound_at_call(default.serving, default_or_later)
    discover = bound_at_call(default.discover, default_or_later)
    instances = bound_at_call(default.instances, default_or_later)
    party = bound_at_call(default.party, default_or_later)
    monitor = bound_at_call(default.monitor, default_or_later)
    config = bound_at_call(default.config, default_or_later)
    cache = bound_at_call(default.cache, default_or_later)
    stm = bound_at_call(default.stm, default_or_later)
    counter = bound_at_call(default.counter, default_or_later)
    sequence = bound_at_call(default.sequence, default_or_later)
    rate_limit = bound_at_call(default.rate_limit, default_or_later)
    queue = bound_at_call(default.queue, default_or_later)
    priority_queue = bound_at_call(default.priority_queue, default_or_later)
    delay_queue = bound_at_call(default.delay_queue, default_or_later)
    gated_queue = bound_at_call(default.gated_queue, default_or_later)
    topic = bound_at_call(default.topic, default_or_later)
    progress = bound_at_call(default.progress, default_or_later)
    barrier = bound_at_call(default.barrier, default_or_later)
    latch = bound_at_call(default.latch, default_or_later)
    double_barrier = bound_at_call(default.double_barrier, default_or_later)
    cyclic_barrier = bound_at_call(default.cyclic_barrier, default_or_later)
else:

    def __getattr__(name: str) -> object:
        if name in ("election", "every", "once", "service", "synchronized", "unique"):
            return getattr(default, name)
        if name in (
            "barrier",
            "cache",
            "config",
            "counter",
            "cyclic_barrier",
            "delay_queue",
            "discover",
            "double_barrier",
            "gated_queue",
            "instances",
            "latch",
            "lock",
            "lock_graph",
            "locks",
            "monitor",
            "partitioner",
            "party",
            "priority_queue",
            "progress",
            "queue",
            "rate_limit",
            "register",
            "rlock",
            "rwlock",
            "semaphore",
            "sequence",
            "serving",
            "stm",
            "topic",
        ):
            return bound_at_call(getattr(default, name), default_or_later)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
