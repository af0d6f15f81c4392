"""Several names as one lock: all of them or none.

The names are acquired one after the other, each through its own queue, and always in the same order. So of any calls
that want overlapping sets, one can always go on. Who gives up in the middle releases what it had acquired.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final, NamedTuple, TypeVar

from coord._core.backend import Backend, Session
from coord._core.coroutines import run_async
from coord._core.durations import Duration, Timeout
from coord._core.model import DEFAULT, KeyValue
from coord.errors import UsageError
from coord.ops import Attribute, Compare, Relation, Txn
from coord.recipes._base.client import HasBackend, call_deadline
from coord.recipes._base.guard import AsyncGuard, GuardBase
from coord.recipes._base.keys import RESERVED, is_reserved
from coord.recipes._base.names import encode_name
from coord.recipes._base.owner import describe_caller
from coord.recipes._base.retry import Retrier
from coord.recipes._base.wait_queue import (
    AcquireOptions,
    Ownership,
    PlaceLost,
    WaitQueue,
    lock_rules,
    with_session,
)
from coord.recipes.locks.lock import AsyncAcquirable, Contender, lock_contenders

G = TypeVar("G")

MOST_NAMES: Final = 100
"""etcd allows a transaction 128 conditions, and those of the guard have one for each name."""


class Won(NamedTuple):
    """One of several names that was acquired.

    Attributes:
        name: As text.
        ownership: Its place in the queue.
    """

    name: str
    ownership: Ownership


class _Kept:
    """Owns a name while the others are waited for: if it is collected, the keeper deletes the key."""

    __slots__ = ("__weakref__", "ownership")

    def __init__(self, ownership: Ownership) -> None:
        self.ownership = ownership


class WaitQueues:
    """The queues of several names.

    Args:
        backend: The client.
        names: Each once, in the order in which they are acquired.
    """

    def __init__(self, backend: Backend, names: Sequence[bytes]) -> None:
        self._backend = backend
        self._names = [name.decode("utf-8", "backslashreplace") for name in names]
        self._queues = [WaitQueue(backend, lock_rules(name)) for name in names]

    async def take(self, value: bytes, options: AcquireOptions, own: Callable[[Sequence[Won]], G]) -> G:
        """Acquire all of them and return ``own(won)``. No key is left after any other exit.

        If the lease is lost before the last one is acquired, it starts again with the first.

        Raises:
            LockTimeout: If one was not acquired before the deadline, or at once if `options` say not to wait.
            LeaseLost, HistoryLost, ForkedError, RequestRefused, ClosedError: As `WaitQueue.take`.
        """
        name = ", ".join(self._names).encode()
        return await with_session(self._backend, options, lambda each: self._take_with(each, value, options, own), name)

    async def _take_with(
        self, session: Session, value: bytes, options: AcquireOptions, own: Callable[[Sequence[Won]], G]
    ) -> G:
        kept: list[_Kept] = []
        try:
            for queue in self._queues:
                kept.append(await queue.take_with(session, value, options, _Kept))
            won = [Won(name, each.ownership) for name, each in zip(self._names, kept, strict=True)]
            if len(won) > 1:
                await self._check(won, Retrier(self._backend, options.deadline, session))
            session.check()
            owner = own(won)
            for each in won:
                self._backend.hold(each.ownership.ticket, owner)
            return owner
        except BaseException:
            await self._backend.withdraw(*(each.ownership.ticket for each in kept))
            raise

    async def places(self, deadline: float | None, limit: int) -> list[KeyValue]:
        """The keys of the contenders of the first name that somebody holds; see `WaitQueue.places`."""
        for queue in self._queues:
            found = await queue.places(deadline, limit)
            if found:
                return found
        return []

    async def _check(self, won: Sequence[Won], retrier: Retrier) -> None:
        """Check that all are still owned: the first key may have been deleted while the last one was waited for."""
        if not (await retrier.txn(Txn(compares=proof_of(won)))).succeeded:
            raise PlaceLost


class MultiGuardBase(GuardBase):
    """A guard of several names. Its own key and fence are those of the last one."""

    __slots__ = ()

    _won: Sequence[Won]

    @property
    def fences(self) -> Mapping[str, int]:
        """The fencing token of each name."""
        return MappingProxyType({each.name: each.ownership.fence for each in self._won})

    @property
    def keys(self) -> Mapping[str, bytes]:
        """The owned key of each name."""
        return MappingProxyType({each.name: each.ownership.ticket.key for each in self._won})

    @property
    def proof(self) -> tuple[Compare, ...]:
        """Conditions for a transaction that hold only while this guard owns all names."""
        return proof_of(self._won)

    async def _withdraw(self) -> bool:
        return await self._backend.withdraw(*(each.ownership.ticket for each in reversed(self._won)))


class AsyncMultiGuard(MultiGuardBase, AsyncGuard):
    """The guard of several names."""

    __slots__ = ("_won",)

    def __init__(
        self, backend: Backend, name: str, won: Sequence[Won], on_lost: Callable[[Any], object] | None = None
    ) -> None:
        self._won = won
        waited = sum(each.ownership.waited for each in won)
        super().__init__(backend, name, won[-1].ownership._replace(waited=waited), on_lost)


def proof_of(won: Sequence[Won]) -> tuple[Compare, ...]:
    """Conditions that every key is still the one that was acquired."""
    return tuple(
        Compare(each.ownership.ticket.key, Attribute.CREATE, Relation.EQUAL, each.ownership.fence) for each in won
    )


class AsyncLocks(AsyncAcquirable[AsyncMultiGuard]):
    """Several names as one lock, all or none: ``async with client.locks("accounts/7", "accounts/9") as held: ...``.

    A name given twice counts once, and the order does not matter: two calls with the same names in another order do not
    block each other for ever. A plain `lock` of one of the names takes part.

    Args:
        names: What is locked, up to 100 names.
        ttl: Seconds after which a holder that dies or cannot reach the server loses all of them.
        timeout: Seconds that `acquire` and blocks wait in all. DEFAULT and None mean for ever, 0 does not wait.
        on_lost: Called with the guard if ownership is lost.

    Raises:
        UsageError: If there is no name, one is empty, there are too many, or a duration is invalid.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     async with client.locks("accounts/9", "accounts/7") as held:
        ...         print(list(held.fences), await client.lock("accounts/7").try_acquire())
        ['accounts/7', 'accounts/9'] None
    """

    _guard = AsyncMultiGuard

    def __init__(
        self,
        client: HasBackend,
        *names: str | bytes,
        ttl: Duration = 10,
        timeout: Timeout = DEFAULT,
        on_lost: Callable[[AsyncMultiGuard], object] | None = None,
    ) -> None:
        self._names = in_order(names)
        super().__init__(client, b", ".join(self._names), ttl=ttl, timeout=timeout, on_lost=on_lost)

    async def _take(self, options: AcquireOptions) -> AsyncMultiGuard:
        backend = self._client._backend

        def own(won: Sequence[Won]) -> AsyncMultiGuard:
            return AsyncMultiGuard(backend, self.name, won, self._on_lost)

        return await run_async(WaitQueues(backend, self._names).take(describe_caller(self._client), options, own))

    async def _contenders(self, timeout: Timeout, limit: int = 0) -> list[Contender]:
        """The contenders of the first name that somebody holds."""
        backend = self._client._backend
        return lock_contenders(
            await run_async(WaitQueues(backend, self._names).places(call_deadline(backend, timeout), limit))
        )


def in_order(names: Sequence[str | bytes]) -> list[bytes]:
    """Each name once, in the order in which everybody acquires them.

    Raises:
        UsageError: If there is none, one is empty or reserved, or there are too many.
    """
    found = sorted({encode_name(name, "a lock") for name in names})
    if not found:
        raise UsageError("give at least one name")
    for name in found:
        if is_reserved(name):
            raise UsageError(f"the name of a lock is {name.decode(errors='backslashreplace')!r}: {RESERVED}")
    if len(found) > MOST_NAMES:
        raise UsageError(f"{len(found)} names are too many for one lock; at most {MOST_NAMES} are allowed")
    return found
