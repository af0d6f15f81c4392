"""Timeouts of calls that wait for other clients."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple, TypeVar

from coord._core.backend import Backend
from coord._core.durations import Timeout, at_least_zero, timeout_seconds
from coord._core.model import DEFAULT
from coord.errors import CallTimeout, WaitTimeout
from coord.recipes._base.client import Named, call_deadline
from coord.recipes._base.retry import Retrier, timeout_error

T = TypeVar("T")


class AcquireOptions(NamedTuple):
    """Options for a wait.

    Attributes:
        ttl: The TTL of the lease in seconds.
        deadline: When to give up, or None to wait forever.
        wait: False to give up immediately if another contender is ahead.
        held_by_caller: Returns the name of a requested lock that the caller itself holds, if there is one.
    """

    ttl: float
    deadline: float | None
    wait: bool = True
    held_by_caller: Callable[[], str | None] | None = None


def acquire_options(backend: Backend, ttl: float, timeout: Timeout) -> AcquireOptions:
    """Convert the timeout of a wait. DEFAULT waits forever. With 0, requests still get the client's timeout."""
    limit = None if timeout is DEFAULT else timeout_seconds(timeout, None)
    if limit == 0:
        return AcquireOptions(ttl, call_deadline(backend, DEFAULT), wait=False)
    return AcquireOptions(ttl, None if limit is None else backend.now() + limit)


class WaitLimit(NamedTuple):
    """How long a call waits for other clients.

    Attributes:
        deadline: When to give up, or None to wait forever.
        wait: False for a non-blocking call. Its deadline applies only to requests.
    """

    deadline: float | None
    wait: bool = True

    def check_may_wait(self) -> None:
        """Raise `WaitTimeout` if the call is non-blocking."""
        if not self.wait:
            raise WaitTimeout("the call would block")

    async def run(self, backend: Backend, waiting: Awaitable[T], expired: Callable[[], WaitTimeout]) -> T:
        """Await `waiting`. If it times out, raise ``expired()``, or `CallTimeout` if the server is unreachable."""
        try:
            return await waiting
        except WaitTimeout:
            raise expired() from None
        except CallTimeout as late:
            raise await timeout_error(backend, late, expired(), wait=self.wait) from late.__cause__


def wait_limit(backend: Backend, timeout: Timeout) -> WaitLimit:
    """Convert a `timeout` argument. None and DEFAULT wait forever, and 0 or less does not wait."""
    options = acquire_options(backend, 0, at_least_zero(timeout))
    return WaitLimit(options.deadline, options.wait)


async def wait_on(recipe: Named, timeout: Timeout, waiting: Callable[[Retrier, WaitLimit], Awaitable[T]]) -> T:
    """Await `waiting`. A timeout raises `WaitTimeout`, or `CallTimeout` if the server is unreachable."""
    backend = recipe._client._backend
    limit = wait_limit(backend, timeout)
    expired = partial(WaitTimeout, f"timed out waiting for {recipe._what} {recipe.name!r}", name=recipe.name)
    return await limit.run(backend, waiting(Retrier(backend, limit.deadline), limit), expired)
