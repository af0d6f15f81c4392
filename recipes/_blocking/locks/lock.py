"""The blocking form of `coord.recipes.lock`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Generic, TypeVar

from coord.callables import check_callback
from coord.errors import CertificateError, CoordError, LockTimeout, NotOwner
from coord.model import DEFAULT
from coord.port import Port
from coord.program import run_blocking
from coord.recipes._common import HasPort, Seconds, Timeout, call_deadline
from coord.recipes._guard import Held
from coord.recipes._wait_queue import AcquireOptions, Contended, WaitQueue, describe_caller, lock_rules
from coord.recipes.lock import HOLDER_KEYS, HOLDER_SECONDS, Contender, Guards, anybody, has_ended, lock_contenders
from coord.waiting import caller

A = TypeVar("A", bound=Held)


class Acquirable(Contended, Generic[A]):
    """Something to acquire and release: with `acquire` and `release`, as a block, or through the guard."""

    _check_callback = staticmethod(check_callback)
    _caller: Callable[[], object] = staticmethod(caller)  # who acquires and releases
    _guard: type[A]

    def __init__(
        self,
        client: HasPort,
        name: str | bytes,
        *,
        ttl: Seconds = 10,
        timeout: Timeout = DEFAULT,
        on_lost: Callable[[A], object] | None = None,
    ) -> None:
        super().__init__(client, name, ttl=ttl, timeout=timeout, on_lost=on_lost)
        self._held: Guards[A] = Guards()  # acquired and not released
        self._entered: Guards[A] = Guards()  # of blocks that were not left, whether released or not

    def acquire(self, *, timeout: Timeout = DEFAULT) -> A:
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
        return self._keep(self._win(self._options(timeout)))

    def try_acquire(self) -> A | None:
        """Acquire it only if it is free; returns None if somebody holds it.

        Raises:
            LockTimeout: If the server did not answer in time.
            RequestRefused, ClosedError: As `acquire`.
        """
        try:
            return self._keep(self._take(self._options(0)))
        except LockTimeout as busy:
            if busy.__cause__ is not None:
                raise
            return None

    def release(self) -> bool:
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
        return guard.release()

    def __enter__(self) -> A:
        caller = self._caller()
        guard = self._win(self._options(DEFAULT))
        guard.__enter__()
        guard.keep_in(self._held)
        # The last step: if Ctrl-C comes before it, the guard is dropped and the lock released.
        self._held[guard] = self._entered[guard] = caller
        return guard

    def __exit__(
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
            again.release()
        guard.__exit__(kind, error, trace)

    def contenders(self, *, timeout: Timeout = DEFAULT) -> list[Contender]:
        """The holder and the waiters, in the order in which they asked.

        Raises:
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        return self._contenders(timeout)

    def holder(self, *, timeout: Timeout = DEFAULT) -> Contender | None:
        """Who holds it, and for the longest time if several do; None if nobody does.

        Raises:
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        return next(iter(self._contenders(timeout)), None)

    def _contenders(self, timeout: Timeout, limit: int = 0) -> list[Contender]:
        """Like `contenders`; with a limit those among the first so many keys."""
        port = self._client.port
        return lock_contenders(run_blocking(self._queue(port).places(call_deadline(port, timeout), limit)))

    def _take(self, options: AcquireOptions) -> A:
        port = self._client.port
        own = partial(self._guard, port, self.name, on_lost=self._on_lost)
        return run_blocking(self._queue(port).take(describe_caller(self._client), options, own))

    def _win(self, options: AcquireOptions) -> A:
        """Like `_take`. If it is too late, the error names the holder."""
        try:
            return self._take(options)
        except LockTimeout as late:
            raise self._with_holder(late) from late.__cause__
        except CertificateError as error:
            raise error.with_traceback(None) from None  # its message says what to configure, a long traceback hides it

    def _with_holder(self, late: LockTimeout) -> LockTimeout:
        if late.unanswered:
            return late
        try:
            holder = next(iter(self._contenders(HOLDER_SECONDS, HOLDER_KEYS)), None)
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
        guard.keep_in(self._held)
        # The last step: if Ctrl-C comes before it, the guard is dropped and the lock released.
        self._held[guard] = caller
        return guard


class Lock(Acquirable[Held]):
    """A fair lock across processes: ``with client.lock("stock") as held: ...``.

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
        >>> with coord.connect("memory://") as client:
        ...     with client.lock("stock") as held:
        ...         answer = held.put("apples", "12")  # refused if the lock was lost
        ...         held.fence > 0
        True
    """

    _guard = Held

    def _queue(self, port: Port) -> WaitQueue:
        return WaitQueue(port, lock_rules(self._key))
