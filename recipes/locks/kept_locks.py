"""Locks that outlast the call of their decorated function, because a web framework commits after the view has returned.

An integration opens a `KeptLocks` around each request, and decides which calls keep their lock, and until when. The
request itself does not wait for an idle kept lock: a decorator reuses it, and any other acquisition releases it first.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Collection, Hashable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final, NamedTuple

from coord.errors import RequestError

CONFIRM_SECONDS: Final = 1.0
"""How long a view waits for the server to confirm its lock. After that, the lease alone vouches for it."""

MAX_WAIT_SECONDS: Final = 10.0
"""How long a thread that keeps a lock waits for another one without a timeout. Two requests can wait for each other."""

_current: Final[ContextVar[KeptLocks | None]] = ContextVar("coord.kept_locks", default=None)


class _Kept(NamedTuple):
    thread: int
    identity: Hashable
    scopes: frozenset[bytes]


def _describe(lock: Any) -> _Kept:
    return _Kept(threading.get_ident(), lock._identity(), frozenset(lock._scopes()))


class KeptLocks(ABC):
    """The blocking locks that one request still holds after their functions have returned."""

    def __init__(self) -> None:
        self._guards: dict[Any, _Kept] = {}
        self._reused: set[Any] = set()  # the guards under which a function is running again
        self._closed = False

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to release."""
        return not self._guards

    @abstractmethod
    def before_call(self) -> None:
        """Prepare for the call of a locked function."""

    @abstractmethod
    def keeps(self, result: object) -> bool:
        """Return whether a function that has returned this result keeps its lock."""

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Let the decorators that run inside the block use this object."""
        token = _current.set(self)
        try:
            yield
        finally:
            _current.reset(token)

    def block(self, lock: Any) -> Any:
        """Return the context manager for a call: the lock itself, unless an earlier call has kept it."""
        self.before_call()

        wanted = _describe(lock)
        for guard, kept in self._idle():
            if kept == wanted:
                return self._reuse(guard)
        return lock

    @contextmanager
    def _reuse(self, guard: Any) -> Iterator[Any]:
        """Lend a guard to a call. A nested acquisition, as of an `rlock`, must not release it in the meantime."""
        guard.check()
        self._reused.add(guard)
        try:
            yield guard
        finally:
            self._reused.discard(guard)

    def _idle(self) -> list[tuple[Any, _Kept]]:
        return [(guard, kept) for guard, kept in self._guards.copy().items() if guard not in self._reused]

    def offer(self, lock: Any, guard: Any, result: object) -> None:
        """Keep the guard beyond its block, if the result of the call asks for that.

        Raises:
            LockLost: If the lock was lost during the call. The framework then rolls back.
        """
        if guard._released or not (guard in self._guards or self.keeps(result)):
            return

        # Only the server knows of a deleted key, and the release that would reveal it comes after the commit.
        with suppress(RequestError):
            guard.txn().commit(timeout=CONFIRM_SECONDS)
        guard.check()

        self._guards[guard] = _describe(lock)
        guard._outlives_block = not self._closed  # a thread can outlast its request

    def release_own(self) -> None:
        """Release the locks that the calling thread has kept."""
        for guard, kept in self._idle():
            if kept.thread == threading.get_ident():
                self._release(guard)

    def release_overlapping(self, scopes: Collection[bytes]) -> None:
        """Release the locks that could block an acquisition."""
        for guard, kept in self._idle():
            if not kept.scopes.isdisjoint(scopes):
                self._release(guard)

    def wait_limit(self) -> float | None:
        """Return the seconds after which a wait of the calling thread counts as a deadlock, if it keeps a lock."""
        keeps_any = any(kept.thread == threading.get_ident() for kept in self._guards.copy().values())
        return MAX_WAIT_SECONDS if keeps_any else None

    def close(self) -> None:
        """Release all locks, and keep no further ones."""
        self._closed = True
        for guard in self._guards.copy():
            self._release(guard)

    def _release(self, guard: Any) -> None:
        if self._guards.pop(guard, None) is not None:
            guard.release()


def current_kept_locks() -> KeptLocks | None:
    """Return the kept locks of the current request, or None outside of one."""
    return _current.get()


def keeper_of_calls() -> KeptLocks | None:
    """Return the object to which a decorator offers its guard, if any."""
    return _current.get()


def async_keeper_of_calls() -> KeptLocks | None:
    """Return None, because a transaction belongs to a thread, and cannot surround a coroutine."""
    return None
