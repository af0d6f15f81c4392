"""A lock decorator that can pass the guard to the function."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, ParamSpec, TypeVar

from coord._core.durations import Duration, Timeout
from coord._core.model import DEFAULT
from coord.recipes._base.client import RecipeClient
from coord.recipes._base.guard import AsyncGuard
from coord.recipes.locks.lock import AsyncLock

P = ParamSpec("P")
R = TypeVar("R")


def async_synchronized(
    client: RecipeClient,
    name: str | bytes,
    *,
    ttl: Duration = 10,
    timeout: Timeout = DEFAULT,
    on_lost: Callable[[AsyncGuard], object] | None = None,
    max_hold: Duration | None = None,
    label: str | None = None,
    guard: str | None = None,
) -> Callable[[Callable[P, Awaitable[R]]], Callable[P, Coroutine[Any, Any, R]]]:
    """Run each call of a function under a lock: ``@client.synchronized("nightly")``.

    Args:
        name: The name of the lock. A str may refer to the function's arguments: ``"user/{user_id}"``.
        ttl: As for `lock`.
        timeout: As for `lock`. If it expires, the call raises `LockTimeout` without running the function.
        on_lost: As for `lock`.
        max_hold: As for `lock`.
        label: As for `lock`.
        guard: The name of the keyword argument that receives the guard.

    Raises:
        UsageError: If an argument is invalid.
    """
    lock = AsyncLock(client, name, ttl=ttl, timeout=timeout, on_lost=on_lost, max_hold=max_hold, label=label)
    return lambda function: lock._decorate(function, guard)
