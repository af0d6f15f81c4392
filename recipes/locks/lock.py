"""A fair lock across processes and machines.

Who asks first gets it first. A holder that dies or cannot reach the server loses it after `ttl` seconds. Go's
``concurrency.Mutex`` and ``etcdctl lock`` of the same name exclude each other with it. The lock is not re-entrant: two
threads, two tasks and two nested blocks exclude each other.

The algorithm is in `coord.recipes._base.wait_queue`, the guard that the holder gets in `coord.recipes._base.guard`.
This module has what the holder and the waiters look like (`Contender`), the base of everything that is acquired and
released (`AsyncAcquirable`), and the lock.
"""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Final, Generic, TypeVar

from coord._core.backend import Backend
from coord._core.callables import async_check_callback
from coord._core.coroutines import run_async
from coord._core.durations import Duration, Timeout
from coord._core.model import DEFAULT, KeyValue
from coord._core.waiting import async_caller
from coord.errors import CertificateError, CoordError, LockTimeout, NotOwner
from coord.recipes._base.client import HasBackend, call_deadline
from coord.recipes._base.contended import Contended
from coord.recipes._base.guard import AsyncGuard
from coord.recipes._base.keys import writers_of
from coord.recipes._base.owner import OwnerInfo, describe_caller, parse_owner
from coord.recipes._base.wait_queue import AcquireOptions, WaitQueue, lock_rules

T = TypeVar("T")
A = TypeVar("A", bound=AsyncGuard)

HOLDER_SECONDS: Final = 0.5
"""Extra time of a call that did not get the lock, to find out who holds it."""

HOLDER_KEYS: Final = 100
"""Keys that are read for that. The holder has the oldest, unless other data is stored below the name of the lock."""


# --- Holder and waiters


@dataclass(frozen=True, slots=True)
class Contender:
    """The holder of a lock, or somebody who waits for it.

    Attributes:
        position: 0 for the oldest.
        owner: What it says about itself.
        key: Its key.
        create_revision: Orders the queue. For a holder it is the fencing token.
        lease: The lease of its key.
        mode: "lock", "read", "write" or "permit".
        holds: Whether it has what it asked for.
    """

    position: int
    owner: OwnerInfo
    key: bytes
    create_revision: int
    lease: int
    mode: str
    holds: bool


def lock_contenders(items: Iterable[KeyValue]) -> list[Contender]:
    """The contenders of a lock, given their keys, oldest first: the first one holds it."""
    return [_contender(position, item, "lock", position == 0) for position, item in enumerate(items)]


def rwlock_contenders(name: bytes, items: Sequence[KeyValue]) -> list[Contender]:
    """The contenders of a read/write lock: readers hold it together unless a writer came before them."""
    writers = writers_of(name) + b"/"
    found, behind_writer = [], False
    for position, item in enumerate(items):
        writes = item.key.startswith(writers)
        holds = position == 0 if writes else not behind_writer
        found.append(_contender(position, item, "write" if writes else "read", holds))
        behind_writer = behind_writer or writes
    return found


def semaphore_contenders(items: Iterable[KeyValue], permits: int) -> list[Contender]:
    """The contenders of a semaphore: as many of the oldest as there are permits hold one."""
    return [_contender(position, item, "permit", position < permits) for position, item in enumerate(items)]


def _contender(position: int, item: KeyValue, mode: str, holds: bool) -> Contender:
    return Contender(position, parse_owner(item.value), item.key, item.create_revision, item.lease, mode, holds)


# --- Acquire and release


class Guards(dict[T, object]):
    """Guards that a lock object keeps, each with the thread or task that acquired it, oldest first.

    Other threads, signal handlers and finalizers may interrupt at any point. So each change is one atomic operation of
    the dict, and `take` searches a copy: of several callers that find the same guard, only one gets it.
    """

    __slots__ = ("__weakref__",)

    def take(self, caller: object, otherwise: Callable[[object], bool] | None = None, oldest: bool = False) -> T | None:
        """Remove and return the newest guard of `caller`, else the newest (or `oldest`) that `otherwise` accepts."""
        newest_first = list(reversed(self.copy().items()))
        own = [guard for guard, acquirer in newest_first if acquirer == caller]
        others = [guard for guard, acquirer in newest_first if otherwise is not None and otherwise(acquirer)]
        for guard in (*own, *(reversed(others) if oldest else others)):
            if self.pop(guard, False) is not False:
                return guard
        return None


def anybody(_acquirer: object) -> bool:
    """Accepts every acquirer: FastAPI, for one, enters and leaves the block of a dependency in different threads."""
    return True


def has_ended(acquirer: object) -> bool:
    """Whether a thread or task has ended, and cannot release anything any more.

    ``asyncio.gather``, test fixtures and, in Python 3.11, ``asyncio.wait_for`` acquire in a task of their own.
    """
    if isinstance(acquirer, asyncio.Task):
        return acquirer.done()
    return isinstance(acquirer, threading.Thread) and not acquirer.is_alive()


class AsyncAcquirable(Contended, Generic[A]):
    """Something to acquire and release: with `acquire` and `release`, as a block, or through the guard."""

    _check_callback = staticmethod(async_check_callback)
    _caller: Callable[[], object] = staticmethod(async_caller)  # who acquires and releases
    _guard: type[A]

    def __init__(
        self,
        client: HasBackend,
        name: str | bytes,
        *,
        ttl: Duration = 10,
        timeout: Timeout = DEFAULT,
        on_lost: Callable[[A], object] | None = None,
    ) -> None:
        super().__init__(client, name, ttl=ttl, timeout=timeout, on_lost=on_lost)
        self._held: Guards[A] = Guards()  # acquired and not released
        self._entered: Guards[A] = Guards()  # of blocks that were not left, whether released or not

    async def acquire(self, *, timeout: Timeout = DEFAULT) -> A:
        """Wait for it and return its guard. `release` releases it.

        This object keeps the guard, so that you need not. If both are garbage-collected, the lock is released, with a
        RuntimeWarning.

        Args:
            timeout: Seconds to wait. DEFAULT means the timeout given to the constructor, None for ever, 0 not at all.

        Raises:
            LockTimeout: If it was not acquired in time. The error names the holder, if known.
            RequestRefused: If the server refuses, for example for lack of permission.
            ClosedError: If the client was closed.
        """
        return self._keep(await self._win(self._options(timeout)))

    async def try_acquire(self) -> A | None:
        """Acquire it only if it is free; returns None if somebody holds it.

        Raises:
            LockTimeout: If the server did not answer in time.
            RequestRefused, ClosedError: As `acquire`.
        """
        try:
            return self._keep(await self._take(self._options(0)))
        except LockTimeout:
            return None

    async def release(self) -> bool:
        """Release what the calling thread or task acquired last with this object.

        Others may do so only once that one has ended, so that a mistaken ``finally: lock.release()`` does not release
        the lock of somebody else. The guard that `acquire` returned may be released from anywhere.

        Returns:
            True if it was still owned, False if it had been lost.

        Raises:
            NotOwner: If the caller has acquired nothing with this object.
        """
        guard = self._held.take(self._caller(), has_ended)
        if guard is None:
            text = (
                f"{self.name!r} is not held by this caller; to release it from elsewhere, call release() of its guard"
            )
            raise NotOwner(text, name=self.name)
        return await guard.release()

    async def __aenter__(self) -> A:
        caller = self._caller()
        guard = await self._win(self._options(DEFAULT))
        await guard.__aenter__()
        guard._kept_in = weakref.ref(self._held)
        # The last step: if Ctrl-C comes before it, the guard is dropped and the lock released.
        self._held[guard] = self._entered[guard] = caller
        return guard

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        caller = self._caller()
        # If another task entered the block: the oldest guard may be lost, and the newest belong to its successor.
        guard = self._entered.take(caller, anybody, oldest=True)
        if guard is None:
            raise NotOwner(f"{self.name!r}: __exit__ was called without a matching __enter__", name=self.name)
        # As with locks of `threading`, the block may have released its lock and acquired it again.
        again = None if guard in self._held else self._held.take(caller)
        if again is not None:
            await again.release()
        await guard.__aexit__(kind, error, trace)

    async def contenders(self, *, timeout: Timeout = DEFAULT) -> list[Contender]:
        """The holder and the waiters, in the order in which they asked.

        Raises:
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        return await self._contenders(timeout)

    async def holder(self, *, timeout: Timeout = DEFAULT) -> Contender | None:
        """Who holds it, and for the longest time if several do; None if nobody does.

        Raises:
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        return next(iter(await self._contenders(timeout)), None)

    async def _contenders(self, timeout: Timeout, limit: int = 0) -> list[Contender]:
        """Like `contenders`; with a limit those among the first so many keys."""
        backend = self._client._backend
        return lock_contenders(await run_async(self._queue(backend).places(call_deadline(backend, timeout), limit)))

    async def _take(self, options: AcquireOptions) -> A:
        backend = self._client._backend
        own = partial(self._guard, backend, self.name, on_lost=self._on_lost)
        return await run_async(self._queue(backend).take(describe_caller(self._client), options, own))

    async def _win(self, options: AcquireOptions) -> A:
        """Like `_take`. If it is too late, the error names the holder."""
        try:
            return await self._take(options)
        except LockTimeout as late:
            raise await self._with_holder(late) from late.__cause__
        except CertificateError as error:
            raise error.with_traceback(None) from None  # its message says what to configure, a long traceback hides it

    async def _with_holder(self, late: LockTimeout) -> LockTimeout:
        try:
            holder = next(iter(await self._contenders(HOLDER_SECONDS, HOLDER_KEYS)), None)
            if holder is None or not holder.owner.host:
                return late
            owner = holder.owner
            since = datetime.fromtimestamp(owner.since).isoformat(" ", "seconds")
        except (CoordError, ValueError, OverflowError, OSError):  # the last three: the stored value may be nonsense
            return late  # the time-out is what the caller must learn
        text = f"{late.message}; it is held by {owner}, who asked for it at {since}"
        return LockTimeout(text, name=late.name, holder=str(owner), host=owner.host, pid=owner.pid, since=owner.since)

    def _keep(self, guard: A) -> A:
        """Keep the guard for `release`."""
        caller = self._caller()
        guard._kept_in = weakref.ref(self._held)
        # The last step: if Ctrl-C comes before it, the guard is dropped and the lock released.
        self._held[guard] = caller
        return guard


class AsyncLock(AsyncAcquirable[AsyncGuard]):
    """A fair lock across processes: ``async with client.lock("stock") as held: ...``.

    Who asks first gets it first. It is not re-entrant; see `rlock`. Go's ``concurrency.Mutex`` and ``etcdctl lock`` of
    the same name exclude each other with it. Any number of threads may use one object, and exclude each other.

    Args:
        name: What is locked.
        ttl: Seconds after which the lock is free again if its holder dies or cannot reach the server. It does not limit
            the time for which the lock may be held.
        timeout: Seconds that `acquire` and blocks wait. DEFAULT and None mean for ever, 0 does not wait.
        on_lost: Called with the guard if ownership is lost; on the event loop in asyncio, otherwise in a new thread.

    Raises:
        UsageError: If the name is empty or a duration is invalid.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     async with client.lock("stock") as held:
        ...         answer = await held.put("apples", "12")  # refused if the lock was lost
        ...         held.fence > 0
        True
    """

    _guard = AsyncGuard

    def _queue(self, backend: Backend) -> WaitQueue:
        return WaitQueue(backend, lock_rules(self._key))
