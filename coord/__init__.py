"""Service discovery and coordination on etcd, with a bundled etcd-compatible server.

::

    import coord

    with coord.lock("/my-lock"):          # one process at a time, on all machines
        ...

    with coord.connect("http://127.0.0.1:2379") as client:
        client.put("greeting", "hello")

`coord.aio` has the same functions and classes for asyncio. If no endpoint is configured, a local server is used, see
`coord.Client`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

# Imported eagerly to register coord's fork and exit hooks before those of the application, which may use coord.
from coord._core import fork as _fork  # noqa: F401  # pyright: ignore[reportUnusedImport]
from coord._core import shutdown as _shutdown  # noqa: F401  # pyright: ignore[reportUnusedImport]

# Names are imported on first use. After a change of these imports, run `python -m tools.generate`.
if TYPE_CHECKING:
    from coord import aio as aio
    from coord import events, ops
    from coord._api.functions import (
        barrier,
        cache,
        config,
        counter,
        discover,
        double_barrier,
        election,
        event,
        every,
        instances,
        latch,
        lock,
        lock_graph,
        locks,
        monitor,
        once,
        partitioner,
        party,
        progress,
        queue,
        rate_limit,
        register,
        rlock,
        rwlock,
        semaphore,
        sequence,
        service,
        serving,
        stm,
        synchronized,
        topic,
        unique,
    )
    from coord._client._blocking.client import Client
    from coord._client._blocking.watch import Watch
    from coord._client.default_client.blocking import (
        configure,
        connect,
        connect_as_default,
        default_client,
        use_as_default,
    )
    from coord._client.leases.session import Session
    from coord._client.tls import Tls
    from coord._core.model import (
        DEFAULT,
        ConnectionState,
        EventKind,
        Health,
        KeyValue,
        LeaseState,
        WatchBatch,
        WatchEvent,
    )
    from coord._core.shutdown import shutdown
    from coord._core.signals import exit_on_sigterm
    from coord.errors import (
        AlreadyDone,
        AlreadyRunning,
        AuthenticationFailed,
        BarrierBroken,
        CacheFull,
        CallTimeout,
        CertificateError,
        ClosedError,
        Compacted,
        ConfigConflict,
        ConfigInvalid,
        CoordError,
        ForkedError,
        HistoryLost,
        JobLost,
        LeadershipLost,
        LeaseLost,
        LocalServerNotice,
        LockLost,
        LockTimeout,
        MessagesMissed,
        NoCandidate,
        NoInstances,
        NotConfigured,
        NotOwner,
        OnceFailed,
        OutcomeUnknown,
        PermissionDenied,
        QueueEmpty,
        QueueFull,
        RequestError,
        RequestRefused,
        ShardLost,
        SpaceExceeded,
        TxnConflict,
        Unavailable,
        UsageError,
        WaitTimeout,
    )
    from coord.events import add_listener
    from coord.recipes._base.client import Background
    from coord.recipes._base.guard import Guard
    from coord.recipes._blocking.barriers.barrier import Barrier
    from coord.recipes._blocking.barriers.double_barrier import DoubleBarrier
    from coord.recipes._blocking.barriers.event import Event
    from coord.recipes._blocking.barriers.latch import Latch
    from coord.recipes._blocking.cache import KeyCache
    from coord.recipes._blocking.config.config import Config
    from coord.recipes._blocking.counter import Counter
    from coord.recipes._blocking.election import Election, Leadership
    from coord.recipes._blocking.jobs.every import Every
    from coord.recipes._blocking.jobs.once import Once, OnceGuard
    from coord.recipes._blocking.jobs.partitioner import Partitioner, Shard
    from coord.recipes._blocking.jobs.progress import Progress, Reporter
    from coord.recipes._blocking.jobs.unique import Unique
    from coord.recipes._blocking.locks.lock import Lock
    from coord.recipes._blocking.locks.multi import Locks
    from coord.recipes._blocking.locks.rlock import RLock
    from coord.recipes._blocking.locks.rwlock import RWLock
    from coord.recipes._blocking.locks.semaphore import Semaphore
    from coord.recipes._blocking.membership.monitor import Monitor
    from coord.recipes._blocking.membership.party import Membership, Party
    from coord.recipes._blocking.queue.job import Job
    from coord.recipes._blocking.queue.queue import Queue
    from coord.recipes._blocking.rate_limit import RateLimit
    from coord.recipes._blocking.registry.discover import View
    from coord.recipes._blocking.registry.register import Registration, Service
    from coord.recipes._blocking.registry.serving import Serving
    from coord.recipes._blocking.sequence import Sequence
    from coord.recipes._blocking.stm import Transaction
    from coord.recipes._blocking.topic import Subscription, Topic
    from coord.recipes.config.state import ConfigChange
    from coord.recipes.election import Candidate, Leader
    from coord.recipes.jobs.runs import JobRun
    from coord.recipes.locks.contenders import Contender
    from coord.recipes.locks.graph import LockGraph
    from coord.recipes.membership.monitor import MonitorEvent
    from coord.recipes.membership.party import PartyChange, PartyMember
    from coord.recipes.queue.gate import QueueGate
    from coord.recipes.registry.discover import InstanceChange
    from coord.recipes.registry.instance import Instance
    from coord.recipes.topic import TopicMessage

    __all__ = [
        "DEFAULT",
        "AlreadyDone",
        "AlreadyRunning",
        "AuthenticationFailed",
        "Background",
        "Barrier",
        "BarrierBroken",
        "CacheFull",
        "CallTimeout",
        "Candidate",
        "CertificateError",
        "Client",
        "ClosedError",
        "Compacted",
        "Config",
        "ConfigChange",
        "ConfigConflict",
        "ConfigInvalid",
        "ConnectionState",
        "Contender",
        "CoordError",
        "Counter",
        "DoubleBarrier",
        "Election",
        "Event",
        "EventKind",
        "Every",
        "ForkedError",
        "Guard",
        "Health",
        "HistoryLost",
        "Instance",
        "InstanceChange",
        "Job",
        "JobLost",
        "JobRun",
        "KeyCache",
        "KeyValue",
        "Latch",
        "Leader",
        "Leadership",
        "LeadershipLost",
        "LeaseLost",
        "LeaseState",
        "LocalServerNotice",
        "Lock",
        "LockGraph",
        "LockLost",
        "LockTimeout",
        "Locks",
        "Membership",
        "MessagesMissed",
        "Monitor",
        "MonitorEvent",
        "NoCandidate",
        "NoInstances",
        "NotConfigured",
        "NotOwner",
        "Once",
        "OnceFailed",
        "OnceGuard",
        "OutcomeUnknown",
        "Partitioner",
        "Party",
        "PartyChange",
        "PartyMember",
        "PermissionDenied",
        "Progress",
        "Queue",
        "QueueEmpty",
        "QueueFull",
        "QueueGate",
        "RLock",
        "RWLock",
        "RateLimit",
        "Registration",
        "Reporter",
        "RequestError",
        "RequestRefused",
        "Semaphore",
        "Sequence",
        "Service",
        "Serving",
        "Session",
        "Shard",
        "ShardLost",
        "SpaceExceeded",
        "Subscription",
        "Tls",
        "Topic",
        "TopicMessage",
        "Transaction",
        "TxnConflict",
        "Unavailable",
        "Unique",
        "UsageError",
        "View",
        "WaitTimeout",
        "Watch",
        "WatchBatch",
        "WatchEvent",
        "add_listener",
        "barrier",
        "cache",
        "config",
        "configure",
        "connect",
        "connect_as_default",
        "counter",
        "default_client",
        "discover",
        "double_barrier",
        "election",
        "event",
        "events",
        "every",
        "exit_on_sigterm",
        "instances",
        "latch",
        "lock",
        "lock_graph",
        "locks",
        "monitor",
        "once",
        "ops",
        "partitioner",
        "party",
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
        "shutdown",
        "stm",
        "synchronized",
        "topic",
        "unique",
        "use_as_default",
    ]
else:

    def __getattr__(name: str) -> object:
        from coord._api.lazy import load_attribute

        return load_attribute(__name__, name)

    def __dir__() -> list[str]:
        return sorted({*globals(), *__getattr__("__all__")})
