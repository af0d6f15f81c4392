"""Work that does not run twice at the same time, and not more than once per period.

Who runs it owns the first place in a queue as for a lock, ``coord/unique/<name>/line/<lease>-<n>``. At the end of a run
that succeeded, the owner writes ``coord/unique/<name>/done`` on a lease that nobody renews. The next owner does not
begin while this key exists. So the server measures the period, and no wall clocks are compared.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from types import TracebackType
from typing import Any, ClassVar, Generic, Literal, ParamSpec, TypeVar

from coord._core.backend import Backend, Session, WatchTarget
from coord._core.callables import async_call, async_check_callback, async_check_function
from coord._core.coroutines import run_async
from coord._core.durations import NO_WAIT, Duration, Timeout, seconds
from coord._core.error_groups import TRANSIENT
from coord._core.model import DEFAULT, LONGEST_TTL
from coord._core.waiting import async_caller
from coord.errors import CallTimeout, LeaseLost, LeaseNotFound, LockTimeout, NotOwner, SpaceExceeded, UsageError
from coord.ops import Get, Put, Txn
from coord.recipes._base.client import HasBackend, call_deadline
from coord.recipes._base.contended import Contended
from coord.recipes._base.guard import AsyncGuard, GuardBase
from coord.recipes._base.holder import confirm_holder
from coord.recipes._base.keys import own_range
from coord.recipes._base.names import CallName
from coord.recipes._base.owner import describe_caller
from coord.recipes._base.retry import Retrier, timeout_error
from coord.recipes._base.wait_queue import AcquireOptions, Ownership, WaitQueue, check_place, lock_rules, with_session
from coord.recipes.locks.lock import Guards, anybody

P = ParamSpec("P")
R = TypeVar("R")
G = TypeVar("G", bound=GuardBase)

OnConflict = Literal["skip", "wait", "raise"]


class UniqueRuns(Generic[G]):
    """The stored state of one piece of unique work. May be used concurrently.

    Args:
        backend: The backend for all requests.
        name: Name of the work.
        make_guard: Makes the guard of an ownership that was won.
    """

    def __init__(self, backend: Backend, name: bytes, make_guard: Callable[[Ownership], G]) -> None:
        keys = own_range(b"unique", name)
        self._backend = backend
        self._name = name.decode("utf-8", "backslashreplace")
        self._make_guard = make_guard
        self._done = keys + b"/done"
        self._line = keys + b"/line"
        self._queue = WaitQueue(backend, lock_rules(self._line)._replace(name=name))

    async def enter(self, by: bytes, options: AcquireOptions) -> G:
        """Wait until nobody runs it and the period of the last run is over.

        Raises:
            LockTimeout: If that took too long. Without a cause, the server answered and it was too early.
            LeaseLost, HistoryLost, ForkedError, RequestRefused, ClosedError: If a request fails for good.
        """
        try:
            return await with_session(self._backend, options, lambda session: self._enter_with(session, by, options))
        except CallTimeout as late:
            raise await timeout_error(
                self._backend, late, LockTimeout(f"{self._name!r} could not begin in time", name=self._name)
            ) from late

    async def enter_or_skip(self, by: bytes, ttl: float) -> G | None:
        """Begin a run. Returns None if it has run in this period, or another run proves to be alive or succeeds.

        Raises:
            LockTimeout: If the server did not respond.
            LeaseLost, HistoryLost, ForkedError, RequestRefused, ClosedError: If a request fails permanently.
        """
        backend = self._backend
        while True:
            try:
                return await self.enter(by, AcquireOptions(ttl, call_deadline(backend, DEFAULT), wait=False))
            except LockTimeout as early:
                if early.__cause__ is not None:
                    raise
            try:
                done = await Retrier(backend, call_deadline(backend, DEFAULT)).read(Get(self._done, keys_only=True))
                if done.items or await confirm_holder(backend, self._line, ttl):
                    return None
            except CallTimeout as late:
                raise await timeout_error(
                    self._backend, late, LockTimeout(f"{self._name!r} could not begin in time", name=self._name)
                ) from late

    async def _enter_with(self, session: Session, by: bytes, options: AcquireOptions) -> G:
        guard = await self._queue.take_with(session, by, options, self._make_guard)
        try:
            await self._wait_for_next_period(
                guard, Retrier(self._backend, options.deadline, session), wait=options.wait
            )
            session.check()
        except BaseException:
            await guard._release()
            raise
        return guard

    async def _wait_for_next_period(self, guard: G, retrier: Retrier, *, wait: bool) -> None:
        while True:
            seen = await retrier.txn(Txn(then=(Get(guard.key, keys_only=True), Get(self._done, keys_only=True))))
            check_place(seen, guard.fence)
            if not seen.range(1).items:
                return
            if not wait:
                raise LockTimeout(f"{self._name!r} has run already in this period", name=self._name)
            ended = [WatchTarget(self._done, puts=False)]
            await retrier.watch(ended, seen.header.revision + 1, lambda _event: True)

    async def record(self, guard: G, by: bytes, left: float) -> None:
        """Record a run that succeeded, for the `left` seconds of its period.

        If ownership was lost, nothing is recorded, and the guard's block reports the loss.

        Raises:
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        if left <= 0:
            # Only for callers in `confirm_holder`. If the write fails, one of them runs the work again.
            with suppress(*TRANSIENT, SpaceExceeded):
                report = Txn(guard.proof, (Put(guard.key, by, guard.lease),))
                await self._backend.txn(report, deadline=self._backend.now() + NO_WAIT)
            return
        retrier = Retrier(self._backend, None, guard._session)
        try:
            lease = await retrier.repeat(functools.partial(self._backend.grant, left))
            answer = await retrier.txn(Txn(guard.proof, (Put(self._done, by, lease),)))
        except (LeaseLost, LeaseNotFound):  # the second: the server was away until the period was over
            return
        if not answer.succeeded:
            guard._mark_lost()


class Entered(Generic[G]):
    """A block that was entered: with its guard, or None if it was too early."""

    def __init__(self, runs: UniqueRuns[G], guard: G | None, by: bytes, began: float) -> None:
        self.runs = runs
        self.guard = guard
        self.by = by
        self.began = began


class AsyncUnique(Contended):
    """Work that runs at most once at a time, and once per period: ``@client.unique("sync-{user}", expiry="10m")``.

    A run that raised an exception does not count for the period, so it can be repeated at once. If the process dies,
    others can run it `ttl` seconds later.

    As a decorator or with `run`, the name may refer to arguments of the function. As a block, it gives the guard of the
    run, or None if it is too early and the block should do nothing.

    Args:
        name: Name of the work.
        expiry: Shortest time from the beginning of a run that succeeded to the next one, such as ``"10m"``. None only
            prevents runs at the same time.
        on_conflict: What a call that comes too early does: "skip" the work and return None, "wait", or "raise"
            `LockTimeout`. If the work is running in another process, "skip" returns only once that process has
            succeeded or renewed its lease, which takes up to about half its `ttl`. If it has died, the call runs the
            work.
        ttl: Seconds after which a process that died does not prevent other runs any more. It does not limit how long
            the work may take.
        timeout: Seconds for which "wait" waits. There is no limit by default.
        on_lost: Called with the guard when ownership is lost: on the event loop in asyncio, otherwise on a thread of
            its own.

    Raises:
        UsageError: If the name is empty, or another argument is invalid.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     for _ in range(3):
        ...         async with client.unique("sync-7", expiry="10m") as held:
        ...             if held:
        ...                 print("synchronizing")
        synchronizing
    """

    what: ClassVar[str] = "unique work"
    _check_callback = staticmethod(async_check_callback)

    def __init__(
        self,
        client: HasBackend,
        name: str | bytes,
        *,
        expiry: Duration | None = None,
        on_conflict: OnConflict = "skip",
        ttl: Duration = 10,
        timeout: Timeout = DEFAULT,
        on_lost: Callable[[AsyncGuard], object] | None = None,
    ) -> None:
        super().__init__(client, name, ttl=ttl, timeout=timeout, on_lost=on_lost)
        self._expiry = 0.0 if expiry is None else seconds(expiry, "expiry")
        if expiry is not None and not 0 < self._expiry <= LONGEST_TTL:
            raise UsageError(f"expiry must be more than 0 and at most {LONGEST_TTL} seconds, not {expiry!r}")
        if on_conflict not in ("skip", "wait", "raise"):
            raise UsageError(f"on_conflict must be 'skip', 'wait' or 'raise', not {on_conflict!r}")
        self._on_conflict = on_conflict
        self._entered: Guards[Entered[AsyncGuard]] = Guards()

    async def __aenter__(self) -> AsyncGuard | None:
        entering = async_caller()
        backend, by = self._client._backend, describe_caller(self._client)
        runs = UniqueRuns(backend, self._key, functools.partial(AsyncGuard, backend, self.name, on_lost=self._on_lost))
        if self._on_conflict == "skip":
            guard = await run_async(runs.enter_or_skip(by, self._ttl))
        else:
            guard = await run_async(runs.enter(by, self._options(DEFAULT if self._on_conflict == "wait" else 0)))
        if guard is not None:
            await guard.__aenter__()
        self._entered[Entered(runs, guard, by, backend.now())] = entering
        return guard

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        entered = self._entered.take(async_caller(), anybody)
        if entered is None:
            raise NotOwner(f"{self.name!r}: __exit__ was called without a matching __enter__", name=self.name)
        guard = entered.guard
        if guard is None:
            return
        try:
            left = entered.began + self._expiry - self._client._backend.now()
            if error is None and guard.remaining() > 0:
                await run_async(entered.runs.record(guard, entered.by, left))
        finally:
            await guard.__aexit__(kind, error, trace)

    async def run(self, function: Callable[P, Awaitable[R]], *args: P.args, **kwargs: P.kwargs) -> R | None:
        """Run the function and return its result, or None if it is too early and `on_conflict` is "skip".

        Raises:
            LockTimeout: If it is too early and `on_conflict` is "raise", or "wait" and the timeout passed. Also if the
                server did not answer.
            LockLost: If ownership was lost while the function ran. Another process may have run it at the same time.
            UsageError: If the function is a coroutine function in blocking code. It did not run.
            LeaseLost, HistoryLost, ForkedError, RequestRefused, ClosedError: If a request fails for good.
        """
        async_check_callback(function)
        async with self._named(CallName(self._given_name, function).fill(args, kwargs)) as held:
            return None if held is None else await async_call(function, *args, **kwargs)

    def __call__(self, function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[Any, Any, R | None]]:
        """Decorator: each call is a call of `run`.

        Raises:
            UsageError: If the function cannot be decorated, or lacks an argument to which the name refers.
        """
        async_check_function(function)
        CallName(self._given_name, function)

        @functools.wraps(function)
        async def call(*args: P.args, **kwargs: P.kwargs) -> R | None:
            return await self.run(function, *args, **kwargs)

        return call
