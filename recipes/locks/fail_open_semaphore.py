"""A semaphore that outlasts an outage, and in return proves nothing.

A block first takes its permits from the client's own count, and then from the server, unless the limits are local; see
`coord.recipes._base.fail_open`. The count is kept at all times, so the blocks from before an outage are part of it, and
a flood never reaches the server.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from types import TracebackType
from typing import Final, NoReturn

from coord._backend.backend import Backend
from coord._core import fork
from coord._core.coroutines import async_as_coroutine, run_async
from coord._core.durations import CALL_SECONDS
from coord._core.waiting import async_caller
from coord.errors import LockTimeout, NotOwner, UsageError
from coord.recipes._base import admission
from coord.recipes._base.deadline import Deadline
from coord.recipes._base.fail_open import Fallback, PerClient
from coord.recipes._base.keys import permits_of
from coord.recipes._base.ownership.guard import GuardBase, LockTerms
from coord.recipes._base.ownership.guard_tables import Blocks, entering_block
from coord.recipes.locks.base import AsyncLockBase
from coord.recipes.locks.permits import Demand
from coord.recipes.locks.semaphore import AsyncPermit, AsyncSemaphore


class Claim(admission.Caller):
    """One block's share of a semaphore.

    Attributes:
        granted: Whether it is part of the client's count.
        permit: The guard of its key on the server, if it has one. Nobody enters that guard, so a loss cancels nothing.
    """

    granted = False
    permit: GuardBase | None = None

    def __init__(self, counts: Counts, name: bytes, demand: Demand) -> None:
        self.counts = counts
        self.name = name
        self.demand = demand


class Counts:
    """The permits that one client uses of each semaphore, and its waiters in their order. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # a finalizer may end a generator's block
        self._used: dict[bytes, int] = {}
        self._waiting: dict[bytes, OrderedDict[Claim, None]] = {}
        fork.reset_in_child(self)

    def after_fork(self) -> None:
        """Let a child end the blocks that it has inherited, even if another thread was holding the mutex."""
        self._lock = threading.RLock()

    def request(self, claim: Claim) -> None:
        """Grant a claim after the earlier ones, as soon as this client alone would not exceed the limit."""
        with self._lock:
            self._waiting.setdefault(claim.name, OrderedDict())[claim] = None
            self._grant(claim.name)

    def give_back(self, claim: Claim) -> None:
        """Undo `request`, whether or not the claim has been granted."""
        with self._lock:
            if claim.granted:
                self._used[claim.name] -= claim.demand.permits
                if not self._used[claim.name]:
                    del self._used[claim.name]
            elif waiting := self._waiting.get(claim.name):
                waiting.pop(claim, None)
            self._grant(claim.name)

    def _grant(self, name: bytes) -> None:
        waiting = self._waiting.get(name)
        while waiting:
            claim = next(iter(waiting))
            if (used := self._used.get(name, 0) + claim.demand.permits) > claim.demand.limit:
                return
            self._used[name] = used
            claim.granted = True
            del waiting[claim]
            claim.notify()
        self._waiting.pop(name, None)


counts: Final = PerClient(Counts)


async def wait_for_count(backend: Backend, claim: Claim, deadline: Deadline) -> bool:
    """Wait until the client's own count admits a claim. Return False if the deadline passes first."""
    claim.counts.request(claim)
    if claim.granted or not deadline.may_wait:
        return claim.granted
    return await backend.wait_for(lambda: claim.granted, claim.listen, until=deadline.waiting)


class AsyncFailOpenSemaphore(AsyncSemaphore):
    """A `semaphore` with `fail_open`, for a ``with`` statement or as a decorator. Its block gets no guard.

    Provisional: it may change in a minor release.
    """

    def _set_name(self, *names: str | bytes) -> None:
        super()._set_name(*names)
        self._claims: Blocks[Claim] = Blocks()

    async def __aenter__(self) -> None:  # type: ignore[override]
        assert self._patience is not None
        backend = self._client._backend
        deadline = Deadline.of_wait(backend, self._timeout)
        fallback = Fallback.of(backend, self._patience)
        claim = Claim(counts.of(backend), self._key, self._demand)

        @async_as_coroutine
        async def take() -> AsyncPermit:
            # A wait for the count must leave time for the requests.
            granted = deadline.with_requests_until(backend.now() + CALL_SECONDS)
            return await self._contend(backend.impatient(fallback.patience), granted, LockTerms())

        try:
            if not await run_async(wait_for_count(backend, claim, deadline)):
                raise LockTimeout(
                    f"{self.name!r} was not acquired in time; this client has its permits", name=self.name
                )
            claim.permit = await run_async(fallback.shared(self._client, permits_of(self._key) + b"/", take))
            self._claims[claim] = entering_block(async_caller())
        except BaseException:
            claim.counts.give_back(claim)
            raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        claim = self._claims.take(async_caller())
        if claim is None:
            raise NotOwner(f"{self.name!r}: __exit__ was called without a matching __enter__", name=self.name)

        try:
            if claim.permit is not None:
                await run_async(claim.permit._release())
        finally:
            claim.counts.give_back(claim)

    def acquire(self, *_args: object, **_kwargs: object) -> NoReturn:
        """Raise `UsageError`, because there may be no permit to return."""
        raise UsageError("a semaphore with fail_open has no guard to return; use it in a 'with' statement")

    async def _call_under[R](self, locks: Sequence[AsyncLockBase[AsyncPermit]], body: Callable[[], Awaitable[R]]) -> R:
        """Call a decorated function. There is no guard for a request to keep."""
        lock, *others = locks
        async with lock:
            return await (self._call_under(others, body) if others else body())
