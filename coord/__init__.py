"""Service discovery and coordination on etcd, with a bundled etcd-compatible server.

::

    import coord

    with coord.lock("/my-lock"):          # one process at a time, on all machines
        ...

    with coord.connect("http://127.0.0.1:2379") as client:
        client.put("greeting", "hello")

`coord.aio` has the same functions and classes for asyncio. If no endpoint is configured, a local server is used, see
`coord.connection_url`.
"""

from __future__ import annotations

import atexit as _atexit
import os as _os
from collections.abc import Callable as _Callable
from typing import TYPE_CHECKING

# Names are imported on first use. After a change of these imports, run tools/generate_blocking.py.
if TYPE_CHECKING:
    from coord import aio, events, ops, recipe_functions
    from coord.client.address import Tls
    from coord.client.blocking.client import Client
    from coord.client.blocking.watch import Watch
    from coord.client.lease_session import Session
    from coord.errors import (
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
    )
    from coord.events import add_listener
    from coord.model import DEFAULT, ConnectionState, Event, EventKind, Health, KeyValue, LeaseState, WatchBatch
    from coord.recipe_functions import *  # noqa: F403  # all recipes
    from coord.recipes._common import Background
    from coord.recipes._config_sources import Change as ConfigChange
    from coord.recipes._guard import Held as Guard
    from coord.recipes.blocking.election import Leadership
    from coord.recipes.blocking.once import Attempt
    from coord.recipes.blocking.partitioner import Shard
    from coord.recipes.blocking.party import Membership
    from coord.recipes.blocking.progress import Reporter
    from coord.recipes.blocking.queue import Job
    from coord.recipes.blocking.stm import Transaction
    from coord.recipes.blocking.topic import Subscription
    from coord.recipes.discover import Change as InstanceChange
    from coord.recipes.election import Candidate, Leader
    from coord.recipes.lock import Contender
    from coord.recipes.lock_graph import LockGraph
    from coord.recipes.monitor import MonitorEvent
    from coord.recipes.once import Run
    from coord.recipes.party import Change as MemberChange
    from coord.recipes.party import Member
    from coord.recipes.register import Instance
    from coord.recipes.topic import Message
    from coord.signals import exit_on_sigterm
    from coord.sync import configure, connect, default_client, use_as_default

    __all__ = [
        "DEFAULT",
        "Attempt",
        "AuthenticationFailed",
        "Background",
        "BarrierBroken",
        "CacheFull",
        "CallTimeout",
        "Candidate",
        "CertificateError",
        "Client",
        "ClosedError",
        "Compacted",
        "ConfigChange",
        "ConfigConflict",
        "ConfigInvalid",
        "ConnectionState",
        "Contender",
        "CoordError",
        "Event",
        "EventKind",
        "ForkedError",
        "Guard",
        "Health",
        "HistoryLost",
        "Instance",
        "InstanceChange",
        "Job",
        "JobLost",
        "KeyValue",
        "Leader",
        "Leadership",
        "LeadershipLost",
        "LeaseLost",
        "LeaseState",
        "LocalServerNotice",
        "LockGraph",
        "LockLost",
        "LockTimeout",
        "Member",
        "MemberChange",
        "Membership",
        "Message",
        "MessagesMissed",
        "MonitorEvent",
        "NoCandidate",
        "NoInstances",
        "NotConfigured",
        "NotOwner",
        "OnceFailed",
        "OutcomeUnknown",
        "PermissionDenied",
        "QueueEmpty",
        "QueueFull",
        "Reporter",
        "RequestError",
        "RequestRefused",
        "Run",
        "Session",
        "Shard",
        "ShardLost",
        "SpaceExceeded",
        "Subscription",
        "Tls",
        "Transaction",
        "TxnConflict",
        "Unavailable",
        "UsageError",
        "Watch",
        "WatchBatch",
        "add_listener",
        "aio",
        "configure",
        "connect",
        "default_client",
        "events",
        "exit_on_sigterm",
        "ops",
        "use_as_default",
    ]
    __all__ += recipe_functions.__all__
else:

    def __getattr__(name: str) -> object:
        from coord.lazy import load_attribute

        return load_attribute(__name__, name)

    def __dir__() -> list[str]:
        return sorted({*globals(), *__getattr__("__all__")})


# Registered now, not on first use, because order matters: the program's own exit handlers and fork hooks may use coord.
_exit_handlers: list[_Callable[[], None]] = []
_child_hooks: list[_Callable[[], None]] = []


def _run_hooks(hooks: list[_Callable[[], None]]) -> None:
    for hook in hooks:
        hook()


_atexit.register(_run_hooks, _exit_handlers)
_os.register_at_fork(after_in_child=lambda: _run_hooks(_child_hooks))
