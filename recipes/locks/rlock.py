"""A re-entrant lock: its owner may acquire it again while it holds it.

Each acquire returns a guard of its own. All guards of an owner share one key (`SharedHold`), which is deleted when the
last of them is released. The owner is the calling thread or asyncio task, or the text that the caller gives, and is
fixed when the lock is acquired. It belongs to one client: another client, also of the same process, is somebody else
even with the same text. To everybody else it is the plain lock of that name.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Awaitable, Callable, Hashable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, TypeVar

from coord._core import fork
from coord._core.backend import Backend
from coord._core.coroutines import run_async
from coord._core.durations import Duration, Timeout
from coord._core.model import DEFAULT, LeaseState
from coord._core.waiting import async_acquire_lock, async_caller, async_mutex
from coord.errors import LockLost, LockTimeout, UsageError
from coord.recipes._base.client import HasBackend
from coord.recipes._base.guard import AsyncGuard, GuardBase
from coord.recipes._base.owner import describe_caller
from coord.recipes._base.wait_queue import Ownership, acquire_options
from coord.recipes.locks.acquirable import AsyncAcquirable, async_finish_releases

M = TypeVar("M")

Owner = tuple[bytes, Hashable]
"""The name of a lock, and who holds it."""


class SharedHold:
    """An owner's key, and the guards that share it.

    The keeper knows it as the owner of the key. So the lock is released too if all guards are garbage-collected.

    Attributes:
        ownership: The place in the queue.
        gone: Whether the server said that the key does not exist any more.
    """

    __slots__ = ("__weakref__", "_ended", "_guards", "_lock", "gone", "ownership")

    def __init__(self, lock: AbstractContextManager[object], ownership: Ownership) -> None:
        self.ownership = ownership
        self.gone = False
        self._lock = lock
        self._guards: weakref.WeakSet[GuardBase] = weakref.WeakSet()
        self._ended = False

    @property
    def depth(self) -> int:
        """The number of guards."""
        return len(self._guards)

    @property
    def active(self) -> bool:
        """Whether the last guard was not released yet. False in a forked child, which inherits nothing."""
        return not self._ended and self.ownership.ticket.session.cause != "forked"

    def join(self, guard: GuardBase) -> bool:
        """Add a guard; returns False if the last one was released meanwhile, or the key is gone."""
        with self._lock:
            joins = not (self._ended or self.gone)
            if joins:
                self._guards.add(guard)
            return joins

    def leave(self, guard: GuardBase) -> bool:
        """Remove a guard; returns whether it was the last one."""
        with self._lock:
            self._guards.discard(guard)
            self._ended = not self._guards
            return self._ended

    def end(self) -> list[GuardBase]:
        """The key is gone: accept no more guards, and return all."""
        with self._lock:
            self.gone = True
            return list(self._guards)


class Holds:
    """What the owners of one client hold.

    Args:
        lock: Guard around every change.
    """

    def __init__(self, lock: AbstractContextManager[object]) -> None:
        self._lock = lock
        self._holds: weakref.WeakValueDictionary[Owner, SharedHold] = weakref.WeakValueDictionary()
        self._gates: weakref.WeakValueDictionary[Owner, Any] = weakref.WeakValueDictionary()

    def gate(self, owner: Owner, make: Callable[[], M]) -> M:
        """A lock between the calls of one owner: two threads with the same owner name must not both join the queue."""
        with self._lock:
            found: M = self._gates.setdefault(owner, make())
            return found

    def find(self, owner: Owner) -> SharedHold | None:
        """What the owner holds; None if it holds nothing.

        Raises:
            LockLost: If it was lost and the blocks under it were not left yet. No further block may begin.
        """
        found = self._holds.get(owner)
        if found is None or not found.active:
            return None
        session = found.ownership.ticket.session
        if found.gone or session.state is LeaseState.LOST:
            name, cause = owner[0].decode("utf-8", "backslashreplace"), session.cause or "revoked"
            text = f"lock {name!r} was lost while it was held: {cause}"
            raise LockLost(text, cause=cause, lease=session.lease, name=name, fence=found.ownership.fence)
        return found

    async def find_or_take(
        self, owner: Owner, take: Callable[[Callable[[Ownership], SharedHold]], Awaitable[SharedHold]]
    ) -> SharedHold:
        """What the owner holds, or what `take` acquires. Only one call of an owner may run at a time.

        Raises:
            LockLost: As `find`. And whatever `take` raises.
        """
        found = self.find(owner)
        if found is None:
            found = self._holds[owner] = await take(partial(SharedHold, self._lock))
        return found


class ReentrantBase(GuardBase):
    """One of several guards of an owner. The release of the last one releases the lock."""

    def __init__(
        self, backend: Backend, name: str, hold: SharedHold, on_lost: Callable[[Any], object] | None = None
    ) -> None:
        self._hold = hold
        super().__init__(backend, name, hold.ownership._replace(waited=0.0) if hold.depth else hold.ownership, on_lost)

    @property
    def depth(self) -> int:
        """The number of guards that the owner has of this lock."""
        return self._hold.depth

    def _mark_lost(self) -> None:
        """The key was deleted, and with it the ownership of all guards."""
        for guard in self._hold.end():
            GuardBase._mark_lost(guard)

    async def _withdraw(self) -> bool:
        # A forked child has nothing to release, and a thread that it does not have may hold the inherited lock.
        if self._ownership.ticket.session.cause != "forked" and self._hold.leave(self):
            return await super()._withdraw()
        return True


class AsyncReentrantGuard(ReentrantBase, AsyncGuard):
    """The guard of a re-entrant lock."""


_holds: weakref.WeakKeyDictionary[object, Holds] = weakref.WeakKeyDictionary()
"""By backend."""

fork.call_in_child(_holds.clear)  # a child holds nothing, and its copies may be locked


class AsyncRLock(AsyncAcquirable[AsyncReentrantGuard]):
    """A lock that its owner may acquire again while it holds it: ``async with client.rlock("stock"): ...``.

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
        >>> async with coord.aio.connect("memory://") as client:
        ...     stock = client.rlock("stock")
        ...     async with stock as outer, stock as inner:
        ...         (inner.fence == outer.fence, inner.depth)
        (True, 2)
    """

    def __init__(
        self,
        client: HasBackend,
        name: str | bytes,
        *,
        owner: str | None = None,
        ttl: Duration = 10,
        timeout: Timeout = DEFAULT,
        on_lost: Callable[[AsyncReentrantGuard], object] | None = None,
    ) -> None:
        super().__init__(client, name, ttl=ttl, timeout=timeout, on_lost=on_lost)
        if owner is not None and (not isinstance(owner, str) or not owner):
            raise UsageError(f"owner must be a non-empty str or None, got {owner!r}")
        self._owner = owner

    def _caller(self) -> Hashable:
        return self._owner or async_caller()

    async def _take(self, timeout: Timeout) -> AsyncReentrantGuard:
        if self._releasing:
            await async_finish_releases(self._releasing)
        backend = self._client._backend
        options = acquire_options(backend, self._ttl, timeout)
        holds = _holds.get(backend) or _holds.setdefault(backend, Holds(threading.RLock()))
        owner = (self._key, self._caller())
        gate = holds.gate(owner, async_mutex)
        left = None if options.deadline is None else max(0.0, options.deadline - backend.now())
        if not await async_acquire_lock(gate, left if options.wait else 0.0):
            raise LockTimeout(f"another call with the same owner is waiting for {self.name!r}", name=self.name)
        try:
            acquire = partial(self._queue(backend).take, describe_caller(self._client, self._owner), options)
            while True:
                hold = await run_async(holds.find_or_take(owner, acquire))
                guard = AsyncReentrantGuard(backend, self.name, hold, self._on_lost)
                if hold.join(guard):
                    return guard
        finally:
            gate.release()
