"""Functions that run one at a time across all processes: a lock around each call."""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, ParamSpec, TypeVar

from coord._core.callables import async_call, async_check_function, parameters
from coord._core.durations import Duration, Timeout
from coord._core.model import DEFAULT
from coord.errors import UsageError
from coord.recipes._base.client import HasBackend
from coord.recipes._base.guard import AsyncGuard
from coord.recipes._base.names import CallName
from coord.recipes.locks.lock import AsyncLock

P = ParamSpec("P")
R = TypeVar("R")


def async_synchronized(
    client: HasBackend,
    name: str | bytes,
    *,
    ttl: Duration = 10,
    timeout: Timeout = DEFAULT,
    on_lost: Callable[[AsyncGuard], object] | None = None,
    guard: str | None = None,
) -> Callable[[Callable[P, Awaitable[R]]], Callable[P, Coroutine[Any, Any, R]]]:
    """Run a function under a lock, so that one call runs at a time: ``@client.synchronized("nightly")``.

    Args:
        name: Of the lock. It may refer to the arguments of the call: ``"user/{user_id}"`` locks each user separately.
            Bytes are taken as they are.
        ttl: As for `lock`.
        timeout: As for `lock`. A call that does not get the lock in time raises `LockTimeout`, and the function is not
            run.
        on_lost: As for `lock`.
        guard: Name of the keyword argument in which the function gets the guard of the lock.

    Raises:
        UsageError: If the name is empty or refers to something that is no argument, or a duration is invalid.
    """
    AsyncLock(client, name, ttl=ttl, timeout=timeout, on_lost=on_lost)  # checks the arguments now

    def decorate(function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[Any, Any, R]]:
        async_check_function(function)
        if guard is not None and guard not in parameters(function):
            what = getattr(function, "__qualname__", repr(function))
            raise UsageError(f"{what} has no parameter {guard!r} for the guard")
        call_name = CallName(name, function, guard)

        @functools.wraps(function)
        async def locked(*args: P.args, **kwargs: P.kwargs) -> R:
            lock = AsyncLock(client, call_name.fill(args, kwargs), ttl=ttl, timeout=timeout, on_lost=on_lost)
            async with lock as held:
                if guard is not None:
                    kwargs[guard] = held
                return await async_call(function, *args, **kwargs)

        return locked

    return decorate
