"""The recipes as functions of the default client for asyncio; generated."""

from typing import TYPE_CHECKING

from coord.aio_client import default, default_or_later
from coord.defaults import bound_at_call

if TYPE_CHECKING:
    from coord.recipes.barrier import AsyncBarrier as Barrier
    from coord.recipes.cache import AsyncKeyCache as KeyCache
    from coord.recipes.config import AsyncConfig as Config
    from coord.recipes.counter import AsyncCounter as Counter
    from coord.recipes.cyclic_barrier import AsyncCyclicBarrier as CyclicBarrier
    from coord.recipes.discover import AsyncView as View
    from coord.recipes.double_barrier import AsyncDoubleBarrier as DoubleBarrier
    from coord.recipes.election import AsyncElection as Election
    from coord.recipes.every import AsyncEvery as Every
    from coord.recipes.latch import AsyncLatch as Latch
    from coord.recipes.lock import AsyncLock as Lock
    from coord.recipes.locks import AsyncLocks as Locks
    from coord.recipes.monitor import AsyncMonitor as Monitor
    from coord.recipes.once import AsyncOnce as Once
    from coord.recipes.partitioner import AsyncPartitioner as Partitioner
    from coord.recipes.party import AsyncParty as Party
    from coord.recipes.progress import AsyncProgress as Progress
    from coord.recipes.queue import AsyncDelayQueue as DelayQueue
    from coord.recipes.queue import AsyncGatedQueue as GatedQueue
    from coord.recipes.queue import AsyncPriorityQueue as PriorityQueue
    from coord.recipes.queue import AsyncQueue as Queue
    from coord.recipes.rate_limit import AsyncRateLimit as RateLimit
    from coord.recipes.register import AsyncRegistration as Registration
    from coord.recipes.register import AsyncService as Service
    from coord.recipes.rlock import AsyncRLock as RLock
    from coord.recipes.rwlock import AsyncRWLock as RWLock
    from coord.recipes.semaphore import AsyncSemaphore as Semaphore
    from coord.recipes.sequence import AsyncSequence as Sequence
    from coord.recipes.serving import AsyncServing as Serving
    from coord.recipes.topic import AsyncTopic as Topic
    from coord.recipes.unique import AsyncUnique as Unique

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
