"""The blocking form of `coord.recipes.unique`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import TracebackType
from typing import ClassVar

from coord.callables import call, check_callback, check_function
from coord.errors import NotOwner, UsageError
from coord.model import DEFAULT, LONGEST_TTL
from coord.program import run_blocking
from coord.recipes._common import HasPort, Seconds, Timeout, period
from coord.recipes._guard import Held
from coord.recipes._names import CallName
from coord.recipes._wait_queue import Contended, describe_caller
from coord.recipes.lock import Guards, anybody
from coord.recipes.unique import Entered, OnConflict, P, R, UniqueRuns
from coord.waiting import caller


class Unique(Contended):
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
        >>> with coord.connect("memory://") as client:
        ...     for _ in range(3):
        ...         with client.unique("sync-7", expiry="10m") as held:
        ...             if held:
        ...                 print("synchronizing")
        synchronizing
    """

    what: ClassVar[str] = "unique work"
    _check_callback = staticmethod(check_callback)

    def __init__(
        self,
        client: HasPort,
        name: str | bytes,
        *,
        expiry: Seconds | str | None = None,
        on_conflict: OnConflict = "skip",
        ttl: Seconds = 10,
        timeout: Timeout = DEFAULT,
        on_lost: Callable[[Held], object] | None = None,
    ) -> None:
        super().__init__(client, name, ttl=ttl, timeout=timeout, on_lost=on_lost)
        self._expiry = 0.0 if expiry is None else period(expiry, "expiry")
        if expiry is not None and not 0 < self._expiry <= LONGEST_TTL:
            raise UsageError(f"expiry must be more than 0 and at most {LONGEST_TTL} seconds, not {expiry!r}")
        if on_conflict not in ("skip", "wait", "raise"):
            raise UsageError(f"on_conflict must be 'skip', 'wait' or 'raise', not {on_conflict!r}")
        self._on_conflict = on_conflict
        self._entered: Guards[Entered[Held]] = Guards()

    def __enter__(self) -> Held | None:
        entering = caller()
        port, by = self._client.port, describe_caller(self._client)
        runs = UniqueRuns(port, self._key, functools.partial(Held, port, self.name, on_lost=self._on_lost))
        if self._on_conflict == "skip":
            guard = run_blocking(runs.enter_or_skip(by, self._ttl))
        else:
            guard = run_blocking(runs.enter(by, self._options(DEFAULT if self._on_conflict == "wait" else 0)))
        if guard is not None:
            guard.__enter__()
        self._entered[Entered(runs, guard, by, port.now())] = entering
        return guard

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        entered = self._entered.take(caller(), anybody)
        if entered is None:
            raise NotOwner(f"{self.name!r}: __exit__ was called without a matching __enter__", name=self.name)
        guard = entered.guard
        if guard is None:
            return
        try:
            left = entered.began + self._expiry - self._client.port.now()
            if error is None and guard.remaining() > 0:
                run_blocking(entered.runs.record(guard, entered.by, left))
        finally:
            guard.__exit__(kind, error, trace)

    def run(self, function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R | None:
        """Run the function and return its result, or None if it is too early and `on_conflict` is "skip".

        Raises:
            LockTimeout: If it is too early and `on_conflict` is "raise", or "wait" and the timeout passed. Also if the
                server did not answer.
            LockLost: If ownership was lost while the function ran. Another process may have run it at the same time.
            UsageError: If the function is a coroutine function in blocking code. It did not run.
            LeaseLost, HistoryLost, ForkedError, RequestRefused, ClosedError: If a request fails for good.
        """
        check_callback(function)
        with self._named(CallName(self._given_name, function).fill(args, kwargs)) as held:
            return None if held is None else call(function, *args, **kwargs)

    def __call__(self, function: Callable[P, R]) -> Callable[P, R | None]:
        """Decorator: each call is a call of `run`.

        Raises:
            UsageError: If the function cannot be decorated, or lacks an argument to which the name refers.
        """
        check_function(function)
        CallName(self._given_name, function)

        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> R | None:
            return self.run(function, *args, **kwargs)

        return call
