"""Locks that outlast their block, because Django commits and renders after the view has returned.

`LockMiddleware` opens a `KeptLocks` around each request. The rules for blocking locks are:

* A block or a decorated function that ends inside a transaction keeps its lock until that transaction has ended.
* A decorated function that returns an unrendered response keeps its lock until that is rendered.
* ``release()`` is always immediate.
* A request that acquires a kept lock again, or the read side of a kept write lock, gets the same guard. Releasing it
  first would let another request read what this one has not committed. For the same reason, a lock that only overlaps
  with a kept one is refused.
* Without the middleware, nothing would release a lock after a rollback, so a lock that had to be kept is refused.

A block cannot see what its view returns, so it does not wait for the rendering. Keeping every lock until then would
hold the locks of a loop, and of any view that writes and then shows a page, although no transaction needs them.

A guard of asyncio is never kept: no transaction can surround a coroutine, and its event loop may end with the view.
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final

from coord._backend.waits import CLEANUP_SECONDS
from coord._core import django_requests, fork
from coord._core.model import LeaseState
from coord.errors import CoordError, NotOwner, UsageError

CONFIRM_SECONDS: Final = 1.0
"""How long a view waits for the server to confirm its lock. After that, the lease alone vouches for it."""

MAX_WAIT_SECONDS: Final = 10.0
"""How long a thread that keeps a lock waits for another one without a timeout. Two requests can wait for each other."""

SLOW_RELEASE_SECONDS: Final = 0.9 * CLEANUP_SECONDS
"""A release that takes this long has probably given up waiting for the server."""

_ADD_MIDDLEWARE: Final = f"add {django_requests.MIDDLEWARE!r} to MIDDLEWARE, which keeps the lock until then"

_current: Final[ContextVar[KeptLocks | None]] = ContextVar("coord.kept_locks", default=None)

fork.call_in_child(lambda: _current.set(None))  # a child never reaches the end of its parent's request


class KeptLocks:
    """The blocking locks that one request still holds after their blocks have ended."""

    def __init__(self) -> None:
        self._threads: dict[Any, int] = {}  # by guard, the thread that has kept it
        self._responses: dict[Any, object] = {}  # by guard, the response that must be rendered under it
        self._closed = False

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to release."""
        return not self._threads

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Let the locks that are acquired inside the block use this object."""
        token = _current.set(self)
        try:
            yield
        finally:
            _current.reset(token)

    def before_acquiring(self, name: str, backend: object, terms: Any) -> Any:
        """Return the kept guard that serves an acquisition, or None if the lock must be acquired.

        Raises:
            UsageError: If the acquisition would wait for a lock that this thread has to keep.
            LockLost: If the kept lock was lost.
        """
        self._release_finished()  # a rollback has no callback

        # This precedes the callbacks that the block registers, whose tasks may need the lock.
        for connection in django_requests.open_transactions():
            connection.on_commit(self._release_finished)

        for guard in self._own_guards():
            if guard._hold.backend is not backend or not _overlaps(guard, terms.scopes):
                continue

            if guard._terms.identity in (terms.identity, terms.covered_by) and guard._terms.acquirer == terms.acquirer:
                guard.check()
                del self._threads[guard]
                return guard

            if guard._exclusive_tokens():
                raise UsageError(
                    f"cannot acquire {name!r}, because this request keeps {guard._label} until it has committed and "
                    "rendered; acquire all of these locks once, in a block around both places"
                )
            self._release([guard])  # a read lock or a permit protects no write
        return None

    def wait_limit(self, scopes: Collection[bytes]) -> float | None:
        """Return the seconds after which a wait counts as a deadlock, if a kept lock can be its cause."""
        if self._own_guards() or any(_overlaps(guard, scopes) for guard in self._threads.copy()):
            return MAX_WAIT_SECONDS
        return None

    def keep(self, guard: Any, *, confirm: bool) -> bool:
        """Take over a guard whose block has ended, and return True, unless it is to be released now."""
        if not self._awaits_rendering(guard) and not django_requests.open_transactions():
            return False

        self._threads[guard] = threading.get_ident()

        # Only the server knows of a deleted key, and the release that would reveal it comes after the commit.
        if confirm:
            with suppress(CoordError):
                guard.txn().commit(timeout=CONFIRM_SECONDS)

        # A thread can outlast its request.
        if self._closed or guard._state is LeaseState.LOST:
            self._threads.pop(guard, None)
            return False
        return True

    def close(self) -> None:
        """Release all locks, and keep no further ones."""
        self._closed = True
        self._release(list(self._threads))

    def _own_guards(self) -> list[Any]:
        own = threading.get_ident()
        return [guard for guard, thread in self._threads.copy().items() if thread == own and not guard._released]

    def _awaits_rendering(self, guard: Any) -> bool:
        return django_requests.is_unrendered(self._responses.get(guard))

    def _release_finished(self) -> None:
        """Release this thread's locks that wait for neither a commit nor a rendering."""
        if django_requests.open_transactions():
            return

        self._release([guard for guard in self._own_guards() if not self._awaits_rendering(guard)])

    def _release(self, guards: list[Any]) -> None:
        """Release guards. In an outage, each release waits for the server, so a thread takes over after the first."""
        for index, guard in enumerate(guards):
            self._threads.pop(guard, None)
            began = guard._hold.backend.now()
            _release_each([guard])

            if guard._hold.backend.now() - began > SLOW_RELEASE_SECONDS and (others := guards[index + 1 :]):
                threading.Thread(target=_release_each, args=[others], name="coord-release", daemon=True).start()
                for other in others:
                    self._threads.pop(other, None)
                return


def _release_each(guards: list[Any]) -> None:
    for guard in guards:
        with suppress(NotOwner):  # the view has released it
            guard.release()


def _overlaps(guard: Any, scopes: Collection[bytes]) -> bool:
    return any(scope in guard._terms.scopes for scope in scopes)


def kept_locks() -> KeptLocks | None:
    """Return the kept locks of the current request, or None if there is no request or no middleware."""
    return _current.get()


def async_kept_locks() -> KeptLocks | None:
    """Return None, because no guard of asyncio is kept."""
    return None


def _lacks_middleware() -> bool:
    # The settings count too, because a streamed body runs after the middleware has returned.
    return _current.get() is None and django_requests.is_in_request() and not django_requests.lists_middleware()


def refuse_late_commit(guard: Any) -> None:
    """Raise `UsageError` if a request would commit after the guard's block, and has nothing to keep the lock."""
    if _lacks_middleware() and django_requests.is_in_atomic_block() and guard._is_only_protection():
        raise UsageError(f"this request would commit after {guard._label} has been released; {_ADD_MIDDLEWARE}")


def async_refuse_late_commit(_guard: Any) -> None:
    """Do nothing, because no transaction can surround a coroutine."""


def keep_for_rendering(guard: Any, result: object) -> None:
    """Arrange that the result of a decorated function is rendered under its guard, or raise `UsageError`."""
    if not django_requests.is_unrendered(result):
        return

    if (kept := _current.get()) is not None:
        kept._responses[guard] = result
    elif _lacks_middleware():
        raise UsageError(f"the response would be rendered after {guard._label} has been released; {_ADD_MIDDLEWARE}")


def async_keep_for_rendering(guard: Any, result: object) -> None:
    """Raise `UsageError` if Django would render the result of a decorated coroutine function after the release."""
    if django_requests.is_unrendered(result) and django_requests.is_in_request():
        raise UsageError(
            f"the response would be rendered after {guard._label} has been released, which LockMiddleware cannot "
            "prevent in an async view; return `await sync_to_async(response.render)()`, or use an `async with` block "
            "if the rendering needs no lock"
        )
