"""A reentrant lock.

Each acquisition returns its own guard. The guards of one owner share a key, which is deleted when the last of them is
released. Owners are scoped to a client. To other clients it is an ordinary lock.
"""

from __future__ import annotations

import math
import threading
import weakref
from collections.abc import Awaitable, Callable, Hashable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from coord._core import fork
from coord._core.backend import Backend
from coord._core.coroutines import run_async
from coord._core.durations import Duration, Timeout
from coord._core.model import DEFAULT, LeaseState
from coord._core.waiting import async_acquire_lock, async_caller, async_mutex
from coord.errors import LockLost, LockTimeout
from coord.recipes._base.client import RecipeClient
from coord.recipes._base.guard import AsyncGuard, GuardBase
from coord.recipes._base.names import check_text
from coord.recipes._base.wait_queue import Ownership
from coord.recipes._base.waiting import AcquireOptions
from coord.recipes.locks.acquirable import AsyncAcquirable

Owner = tuple[bytes, Hashable]
"""The name of a lock, and its owner."""


class SharedHold:
    """An owner's key and the guards that share it. The key is deleted if all guards are garbage-collected.

    Attributes:
        ownership: The position in the queue.
        gone: Whether the server has reported the key as deleted.
        expires_at: When `max_hold` ends the ownership.
    """

    def __init__(self, lock: AbstractContextManager[object], ownership: Ownership) -> None:
        self.ownership = ownership
        self.gone = False
        self.expires_at = math.inf
        self._lock = lock
        self.guards: weakref.WeakValueDictionary[int, GuardBase] = weakref.WeakValueDictionary()
        self.ended = False

    @property
    def cause(self) -> str:
        """Why the key is gone although its lease is valid."""
        return next((guard.cause for guard in self.members() if guard.cause), "revoked")

    def join(self, guard: GuardBase) -> bool:
        """Add a guard. Return False if the last one has already been released, or the key is gone."""
        with self._lock:
            joins = not (self.ended or self.gone)
            if joins:
                self.guards[guard._serial] = guard
                guard._expires_at = self.expires_at
            return joins

    def leave(self, guard: GuardBase) -> bool:
        """Remove a guard, and return whether it was the last one."""
        with self._lock:
            self.guards.pop(guard._serial, None)
            self.ended = not self.guards
            return self.ended

    def members(self) -> list[GuardBase]:
        """Return all guards. This does not take the mutex, so the keepalive thread may call it."""
        return [guard for each in self.guards.valuerefs() if (guard := each()) is not None]

    def end(self) -> list[GuardBase]:
        """Mark the key as deleted and return all guards."""
        with self._lock:
            self.gone = True
            return self.members()


class Holds:
    """The reentrant locks held by one client.

    Args:
        lock: Protects all changes.
    """

    def __init__(self, lock: AbstractContextManager[object]) -> None:
        self.lock = lock
        self._holds: weakref.WeakValueDictionary[Owner, SharedHold] = weakref.WeakValueDictionary()
        # These mutexes keep two callers with the same owner name from both joining the queue.
        self.gates: weakref.WeakValueDictionary[Owner, Any] = weakref.WeakValueDictionary()

    def find(self, owner: Owner) -> SharedHold | None:
        """Return the owner's entry, if any.

        Raises:
            LockLost: If the lock was lost and its blocks have not exited yet. No new block may be entered.
        """
        found = self._holds.get(owner)
        if found is None or found.ended or found.ownership.ticket.session.cause == "forked":
            return None
        session = found.ownership.ticket.session
        if found.gone or session.state is LeaseState.LOST:
            name, cause = owner[0].decode("utf-8", "backslashreplace"), session.cause or found.cause
            text = f"lock {name!r} was lost while it was held: {cause}"
            raise LockLost(text, cause=cause, lease=session.lease, name=name, fence=found.ownership.fence)
        return found

    async def find_or_take(
        self, owner: Owner, take: Callable[[Callable[[Ownership], SharedHold]], Awaitable[SharedHold]]
    ) -> SharedHold:
        """Return the owner's entry, acquiring the lock with `take` if necessary. The caller must hold the gate.

        Raises:
            LockLost: As for `find`. Exceptions from `take` also propagate.
        """
        found = self.find(owner)
        if found is None:
            found = self._holds[owner] = await take(partial(SharedHold, self.lock))
        return found


class ReentrantBase(GuardBase):
    """One of an owner's guards. Releasing the last one releases the lock."""

    def __init__(
        self, backend: Backend, name: str, hold: SharedHold, on_lost: Callable[[Any], object] | None = None
    ) -> None:
        self._hold = hold
        super().__init__(backend, name, hold.ownership._replace(waited=0.0) if hold.guards else hold.ownership, on_lost)

    @property
    def depth(self) -> int:
        """The number of guards that the owner currently holds."""
        return len(self._hold.guards)

    def _limit_hold(self, length: float) -> None:
        self._max_hold = length
        if self._hold.expires_at == math.inf:
            super()._limit_hold(length)

    def _expire_at(self, until: float) -> bool:
        """Set the limit of all guards of the owner."""
        hold = self._hold
        if not self._backend.limit(hold.ownership.ticket, until, partial(_notify_overdue, weakref.ref(hold))):
            return False
        hold.expires_at = until
        for guard in hold.members():
            guard._expires_at = until
        return True

    def _mark_lost(self) -> None:
        """Mark all guards of the owner as lost."""
        for guard in self._hold.end():
            GuardBase._mark_lost(guard)

    def _key_missing(self) -> None:
        # Every guard of the owner gets this call, so the keepalive thread does not need the mutex.
        self._hold.gone = True
        super()._mark_lost()

    async def _withdraw(self) -> bool:
        # A forked child has nothing to release, and the inherited mutex may be held by a thread that no longer exists.
        if self._ownership.ticket.session.cause != "forked" and self._hold.leave(self):
            return await super()._withdraw()
        return True


def _notify_overdue(reference: weakref.ref[SharedHold]) -> None:
    if (hold := reference()) is not None:
        hold.gone = True
        for guard in hold.members():
            guard._notify_loss()


class AsyncReentrantGuard(ReentrantBase, AsyncGuard):
    """The guard of a reentrant lock."""


_holds: weakref.WeakKeyDictionary[object, Holds] = weakref.WeakKeyDictionary()
"""The held locks of each backend."""

fork.call_in_child(_holds.clear)  # a child holds no locks, and the inherited mutexes may be locked


class AsyncRLock(AsyncAcquirable[AsyncReentrantGuard]):
    """A reentrant lock, like `threading.RLock`: ``async with client.rlock("stock"): ...``.

    Each acquisition returns its own guard with the same fencing token. The lock is free when all of them have been
    released, in any order.

    Args:
        name: The name of the lock.
        owner: An owner name that threads and tasks can share. The default is the calling thread or task.
        ttl: As for `lock`. Nested acquisitions keep the TTL of the first one.
        timeout: As for `lock`.
        on_lost: Called with each guard if ownership is lost.
        max_hold: As for `lock`. Nested acquisitions share one timer, and do not restart it.
        label: As for `lock`.

    Raises:
        UsageError: If the name or the owner is empty, or a duration is invalid.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     stock = client.rlock("stock")
        ...     async with stock as outer, stock as inner:
        ...         (inner.fence == outer.fence, inner.depth)
        (True, 2)
    """

    def __init__(
        self,
        client: RecipeClient,
        name: str | bytes,
        *,
        owner: str | None = None,
        ttl: Duration = 10,
        timeout: Timeout = DEFAULT,
        on_lost: Callable[[AsyncReentrantGuard], object] | None = None,
        max_hold: Duration | None = None,
        label: str | None = None,
    ) -> None:
        super().__init__(client, name, ttl=ttl, timeout=timeout, on_lost=on_lost, max_hold=max_hold, label=label)
        self._owner = None if owner is None else check_text(owner, "owner")

    def _caller(self) -> Hashable:
        return self._owner or async_caller()

    async def _contend(self, backend: Backend, options: AcquireOptions, caller: object) -> AsyncReentrantGuard:
        holds = _holds.get(backend) or _holds.setdefault(backend, Holds(threading.RLock()))
        owner = (self._key, caller)
        with holds.lock:
            gate = holds.gates.setdefault(owner, async_mutex())
        left = None if options.deadline is None else max(0.0, options.deadline - backend.now())
        if not await async_acquire_lock(gate, left if options.wait else 0.0):
            raise LockTimeout(f"another call with the same owner is waiting for {self.name!r}", name=self.name)
        try:
            acquire = partial(self._queue(backend).take, self._describe(self._owner), options)
            while True:
                hold = await run_async(holds.find_or_take(owner, acquire))
                guard = AsyncReentrantGuard(backend, self.name, hold, self._on_lost)
                if hold.join(guard):
                    return guard
        finally:
            gate.release()
