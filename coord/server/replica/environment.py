"""A member's external dependencies, apart from its event loop. The simulator replaces all of them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from coord.server.peers.dialer import Dialer
from coord.server.runtime.workers import WorkerThread
from coord.server.storage.files import Files, RealFiles
from coord.server.transport.certificates import Certificates


@dataclass(frozen=True, slots=True)
class Environment:
    """Clocks, randomness, threads, disk and connections. Not used for secrets or for metrics-only timing.

    Attributes:
        monotonic: Seconds on a clock that, unlike uvloop's, also advances during a callback.
        wall_time: Seconds since the epoch.
        cpu_time: CPU time of the current thread, in seconds.
        random: For timeouts and jitter.
        worker: Starts a named thread for blocking disk I/O.
        files: The disk.
        dialer: Creates the object that connects to other members.
    """

    monotonic: Callable[[], float] = time.monotonic
    wall_time: Callable[[], float] = time.time
    cpu_time: Callable[[], float] = time.thread_time
    random: Random = field(default_factory=Random)
    worker: Callable[[asyncio.AbstractEventLoop, str], WorkerThread] = WorkerThread
    files: Files = field(default_factory=RealFiles)
    dialer: Callable[[Certificates], Dialer] = Dialer
