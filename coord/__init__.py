"""Service discovery and coordination on etcd, with a bundled etcd-compatible server.

```python
import coord

with coord.lock("/my-lock"):          # one process at a time, on all machines
    ...

with coord.connect("http://127.0.0.1:2379") as client:
    client.put("greeting", "hello")
```

If no endpoint is configured, a local server is used; see `coord.Client`. `coord.aio` has the same names for asyncio.
The most common types and exceptions are here; `coord.types` and `coord.errors` have all of them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

# Imported eagerly to register coord's fork and exit hooks before those of the application, which may use coord.
from coord._core import fork as _fork  # noqa: F401  # pyright: ignore[reportUnusedImport]
from coord._core import shutdown as _shutdown  # noqa: F401  # pyright: ignore[reportUnusedImport]
from coord._core.version import __version__ as __version__

# Names are imported on first use. After a change of these imports, run `python -m tools.generate`.
if TYPE_CHECKING:
    from coord import aio as aio
    from coord import errors, events, ops, types
    from coord._api.functions import (
        barrier,
        cache,
        config,
        counter,
        discover,
        double_barrier,
        drains,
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
        periodic_job,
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
    from coord._client.default_client.blocking import (
        configure,
        connect,
        connect_as_default,
        default_client,
        use_as_default,
    )
    from coord._client.tls import Tls
    from coord._core.model import DEFAULT, ConnectionState, KeyValue
    from coord._core.shutdown import shutdown
    from coord._core.signals import exit_on_sigterm
    from coord.errors import (
        AlreadyDone,
        AlreadyRunning,
        AuthenticationFailed,
        BarrierBroken,
        CallTimeout,
        ClosedError,
        ConfigInvalid,
        CoordError,
        JobLost,
        LeadershipLost,
        LocalServerNotice,
        LockLost,
        LockTimeout,
        NoInstances,
        NotOwner,
        OutcomeUnknown,
        QueueEmpty,
        QueueFull,
        RequestRefused,
        Unavailable,
        UsageError,
        WaitTimeout,
    )
    from coord.events import add_listener
    from coord.recipes._blocking._base.guard import Guard
    from coord.recipes._blocking.config.config import Config
    from coord.recipes._blocking.election import Election, Leadership
    from coord.recipes._blocking.locks.lock import Lock
    from coord.recipes._blocking.queue.job import Job
    from coord.recipes._blocking.queue.queue import Queue
    from coord.recipes._blocking.registry.discover import View
    from coord.recipes._blocking.registry.register import Registration
    from coord.recipes.config.state import ConfigChange
    from coord.recipes.queue.gate import QueueGate
    from coord.recipes.registry.instance import Instance

    __all__ = [
        "DEFAULT",
        "AlreadyDone",
        "AlreadyRunning",
        "AuthenticationFailed",
        "BarrierBroken",
        "CallTimeout",
        "Client",
        "ClosedError",
        "Config",
        "ConfigChange",
        "ConfigInvalid",
        "ConnectionState",
        "CoordError",
        "Election",
        "Guard",
        "Instance",
        "Job",
        "JobLost",
        "KeyValue",
        "Leadership",
        "LeadershipLost",
        "LocalServerNotice",
        "Lock",
        "LockLost",
        "LockTimeout",
        "NoInstances",
        "NotOwner",
        "OutcomeUnknown",
        "Queue",
        "QueueEmpty",
        "QueueFull",
        "QueueGate",
        "Registration",
        "RequestRefused",
        "Tls",
        "Unavailable",
        "UsageError",
        "View",
        "WaitTimeout",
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
        "drains",
        "election",
        "errors",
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
        "periodic_job",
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
        "types",
        "unique",
        "use_as_default",
    ]
else:

    def __getattr__(name: str) -> object:
        from coord._api.lazy import load_attribute

        return load_attribute(__name__, name)

    def __dir__() -> list[str]:
        return sorted({*globals(), *__getattr__("__all__")})
