"""Several locks, acquired together or not at all.

The locks are acquired one by one in sorted order, so callers with overlapping sets cannot deadlock. A caller that times
out or fails releases the locks that it has already acquired.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from coord._core.backend import Backend, Session
from coord._core.coroutines import run_async
from coord._core.durations import Duration, Timeout
from coord._core.keys import as_text
from coord._core.model import DEFAULT
from coord.errors import UsageError
from coord.ops import Compare, Txn
from coord.recipes._base.client import RecipeClient, call_deadline
from coord.recipes._base.fencing import owns
from coord.recipes._base.guard import AsyncGuard, GuardBase
from coord.recipes._base.keys import check_unreserved
from coord.recipes._base.names import encode_name
from coord.recipes._base.owner import describe_caller
from coord.recipes._base.wait_queue import Ownership, PlaceLost, Turn, WaitQueue, lock_rules, with_session
from coord.recipes._base.waiting import AcquireOptions
from coord.recipes.locks.acquirable import AsyncAcquirable
from coord.recipes.locks.contenders import Contender, lock_contenders

G = TypeVar("G")
Won = Mapping[str, Ownership]

MAX_NAMES: Final = 100
"""etcd allows 128 conditions in a transaction, and a fenced write needs one for each name."""


async def take_all(
    backend: Backend, names: Sequence[bytes], value: bytes, options: AcquireOptions, own: Callable[[Won], G]
) -> G:
    """Like `WaitQueue.take`, for several names. If one of them is lost in the meantime, start over."""

    async def attempt(session: Session) -> G:
        kept: list[Turn] = []
        try:
            for name in names:
                kept.append(await WaitQueue(backend, lock_rules(name)).take_with(session, value, options, Turn))
            won = {as_text(name): each.place for name, each in zip(names, kept, strict=True)}
            # The first key may have been deleted during the wait for the last.
            retrier = options.retrier(backend, session)
            if len(kept) > 1 and not (await retrier.txn(Txn(compares=proof_of(won)))).succeeded:
                raise PlaceLost
            session.check()
            owner = own(won)
            for each in kept:
                backend.hold(each.place.ticket, owner)
            return owner
        except BaseException:
            await backend.withdraw(*(each.place.ticket for each in kept))
            raise

    return await with_session(backend, options, attempt, b", ".join(names))


def proof_of(won: Won) -> tuple[Compare, ...]:
    """Return the conditions that all keys are still owned."""
    return tuple(owns(each.ticket.key, each.fence) for each in won.values())


def in_order(names: Sequence[str | bytes]) -> list[bytes]:
    """Validate, deduplicate and sort the names."""
    keys = sorted({check_unreserved(encode_name(name, "a lock")) for name in names})
    if not 1 <= len(keys) <= MAX_NAMES:
        raise UsageError(f"expected 1 to {MAX_NAMES} names, got {len(keys)}")
    return keys


class MultiGuardBase(GuardBase):
    """The part of a multi-lock guard that blocking and asyncio code share."""

    def __init__(self, backend: Backend, name: str, won: Won, on_lost: Callable[[Any], object] | None = None) -> None:
        self._won = won
        waited = sum(each.waited for each in won.values())
        super().__init__(backend, name, list(won.values())[-1]._replace(waited=waited), on_lost)

    @property
    def fences(self) -> Mapping[str, int]:
        """The fencing token of each lock."""
        return {name: each.fence for name, each in self._won.items()}

    @property
    def keys(self) -> Mapping[str, bytes]:
        """The owned key of each lock."""
        return {name: each.ticket.key for name, each in self._won.items()}

    @property
    def proof(self) -> tuple[Compare, ...]:
        """Transaction conditions that are true only while this guard holds all of its locks."""
        return proof_of(self._won)

    def _places(self) -> Iterable[Ownership]:
        return self._won.values()

    async def _withdraw(self) -> bool:
        return await self._backend.withdraw(*(each.ticket for each in reversed(list(self._won.values()))))


class AsyncMultiGuard(MultiGuardBase, AsyncGuard):
    """The guard of several locks. `key` and `fence` refer to the last of them."""


class AsyncLocks(AsyncAcquirable[AsyncMultiGuard]):
    """Several locks, acquired together: ``async with client.locks("accounts/7", "accounts/9") as held: ...``.

    Either all locks are acquired or none. Order and duplicates do not matter. Each name is an ordinary `lock`.

    Args:
        names: The names of up to 100 locks.
        ttl: As for `lock`.
        timeout: As for `lock`. It applies to all locks combined.
        on_lost: As for `lock`.

    Raises:
        UsageError: If an argument is invalid.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     async with client.locks("accounts/9", "accounts/7") as held:
        ...         print(list(held.fences), await client.lock("accounts/7").locked())
        ['accounts/7', 'accounts/9'] True
    """

    def __init__(
        self,
        client: RecipeClient,
        *names: str | bytes,
        ttl: Duration = 10,
        timeout: Timeout = DEFAULT,
        on_lost: Callable[[AsyncMultiGuard], object] | None = None,
    ) -> None:
        super().__init__(client, in_order(names)[0], ttl=ttl, timeout=timeout, on_lost=on_lost)
        self._set_name(*names)

    def _set_name(self, *names: str | bytes) -> None:
        self._names = in_order(names)
        super()._set_name(b", ".join(self._names))
        self._templates = names

    def _scopes(self) -> Collection[bytes]:
        return self._names

    async def _contend(self, backend: Backend, options: AcquireOptions, caller: object) -> AsyncMultiGuard:
        own = partial(AsyncMultiGuard, backend, self.name, on_lost=self._on_lost)
        return await run_async(take_all(backend, self._names, describe_caller(self._client), options, own))

    async def _contenders(self, timeout: Timeout, limit: int = 0) -> list[Contender]:
        """Return the contenders of the first lock that is held."""
        backend = self._client._backend
        deadline = call_deadline(backend, timeout)
        for name in self._names:
            if places := await run_async(WaitQueue(backend, lock_rules(name)).places(deadline, limit)):
                return lock_contenders(places)
        return []
