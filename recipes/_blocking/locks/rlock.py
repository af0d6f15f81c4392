"""The blocking form of `coord.recipes.rlock`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable
from functools import partial
from typing import Any

from coord.errors import LockTimeout, UsageError
from coord.model import DEFAULT
from coord.port import Port
from coord.program import run_blocking
from coord.recipes._common import HasPort, Seconds, Timeout
from coord.recipes._guard import Held
from coord.recipes._wait_queue import AcquireOptions, WaitQueue, describe_caller, lock_rules
from coord.recipes.blocking.lock import Acquirable
from coord.recipes.rlock import Holds, ReentrantBase, SharedHold, _holds
from coord.waiting import acquire_lock, caller, mutex


class ReentrantHeld(ReentrantBase, Held):
    """The guard of a re-entrant lock."""

    __slots__ = ("_hold",)

    def __init__(self, port: Port, name: str, hold: SharedHold, on_lost: Callable[[Any], object] | None) -> None:
        self._hold = hold
        ownership = hold.ownership._replace(waited=0.0) if hold.depth else hold.ownership
        super().__init__(port, name, ownership, on_lost)


class RLock(Acquirable[ReentrantHeld]):
    """A lock that its owner may acquire again while it holds it: ``with client.rlock("stock"): ...``.

    The owner is the calling thread or task, or `owner`. Each acquire returns a guard of its own, with the same fencing
    token. The lock is free when the last of them is released, in whatever order.

    Args:
        name: What is locked.
        owner: Who acquires it; None for the calling thread or task. Callers with the same text are one owner.
        ttl: Seconds after which the lock is free again if its holder dies or cannot reach the server. If the owner
            acquires it again, the first one's counts.
        timeout: Seconds that `acquire` and blocks wait. DEFAULT and None mean for ever, 0 does not wait.
        on_lost: Called with each guard if ownership is lost.

    Raises:
        UsageError: If the name or the owner is empty, or a duration is invalid.

    Example:
        >>> import coord
        >>> with coord.connect("memory://") as client:
        ...     stock = client.rlock("stock")
        ...     with stock as outer, stock as inner:
        ...         (inner.fence == outer.fence, inner.depth)
        (True, 2)
    """

    def __init__(
        self,
        client: HasPort,
        name: str | bytes,
        *,
        owner: str | None = None,
        ttl: Seconds = 10,
        timeout: Timeout = DEFAULT,
        on_lost: Callable[[ReentrantHeld], object] | None = None,
    ) -> None:
        super().__init__(client, name, ttl=ttl, timeout=timeout, on_lost=on_lost)
        if owner is not None and (not isinstance(owner, str) or not owner):
            raise UsageError(f"owner is text that is not empty, or None for the caller, not {owner!r}")
        self._owner = owner

    def __repr__(self) -> str:
        whose = "" if self._owner is None else f" owner={self._owner!r}"
        return f"<{type(self).__name__} {self.name!r}{whose} ttl={self._ttl:g}>"

    def _caller(self) -> Hashable:
        return self._owner or caller()

    def _queue(self, port: Port) -> WaitQueue:
        return WaitQueue(port, lock_rules(self._key))

    def _take(self, options: AcquireOptions) -> ReentrantHeld:
        port = self._client.port
        holds = _holds.get(port) or _holds.setdefault(port, Holds(threading.RLock()))
        owner = (self._key, self._caller())
        gate = holds.gate(owner, mutex)
        left = None if options.deadline is None else max(0.0, options.deadline - port.now())
        if not acquire_lock(gate, left if options.wait else 0.0):
            raise LockTimeout(f"another call of its owner waits for {self.name!r}", name=self.name)
        try:
            acquire = partial(self._queue(port).take, describe_caller(self._client, self._owner), options)
            while True:
                hold = run_blocking(holds.find_or_take(owner, acquire))
                guard = ReentrantHeld(port, self.name, hold, self._on_lost)
                if hold.join(guard):
                    return guard
        finally:
            gate.release()
