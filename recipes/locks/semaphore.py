"""A fair semaphore.

Holders and waiters share one queue. A contender holds a permit if fewer keys are ahead of it than there are permits, so
a release is a single deletion and permits cannot leak.

The first waiter watches all holders. Every other waiter watches its predecessor, which rewrites its key when it obtains
a permit. A release therefore wakes at most two waiters.

The first caller stores the number of permits. Callers that pass a different number are rejected.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

from coord._core.backend import Backend, Ticket, WatchTarget
from coord._core.coroutines import run_async
from coord._core.durations import Duration, Timeout, at_least_zero
from coord._core.keys import as_text
from coord._core.model import DEFAULT, KeyValue, TxnResult
from coord._core.validation import check_int
from coord.errors import UsageError
from coord.ops import Attribute, Compare, Get, Order, Put, Relation, Target, Txn, missing
from coord.recipes._base.client import RecipeClient, call_deadline
from coord.recipes._base.fencing import owns
from coord.recipes._base.guard import AsyncGuard
from coord.recipes._base.keys import permit_count_of
from coord.recipes._base.retry import Retrier
from coord.recipes._base.wait_queue import PlaceLost, WaitQueue, check_place, not_acquired, permit_rules
from coord.recipes._base.waiting import AcquireOptions
from coord.recipes.locks.acquirable import AsyncAcquirable
from coord.recipes.locks.contenders import Contender, semaphore_contenders

MAX_PERMITS: Final = 10_000  # a waiter reads up to this many keys


class PermitQueue(WaitQueue):
    """The queue for the permits of one name.

    Args:
        backend: The backend for all requests.
        name: Name of the semaphore.
        permits: The number of permits that the caller expects.
    """

    def __init__(self, backend: Backend, name: bytes, permits: int) -> None:
        super().__init__(backend, permit_rules(name))
        self._permits = permits
        self._count_key = permit_count_of(name)

    async def _join(self, ticket: Ticket, value: bytes, retrier: Retrier) -> tuple[int, bool]:
        """Join the queue, provided that the stored number of permits matches.

        Raises:
            UsageError: If it does not match.
        """
        key = ticket.key
        number = b"%d" % self._permits
        request = Txn(
            compares=(missing(key), Compare(self._count_key, Attribute.VALUE, Relation.EQUAL, number)),
            then=(Put(key, value, ticket.session.lease), Get(self._rules.start, self._rules.end, count_only=True)),
            otherwise=(Get(key, keys_only=True), Get(self._count_key)),
        )
        while True:
            result = await retrier.claim(ticket, request)
            if result.succeeded:
                return result.header.revision, result.range(1).count <= self._permits
            mine = result.range(0).first
            if mine is not None:
                return mine.create_revision, False
            if (stored := result.range(1).first) is not None and stored.value != number:
                name, permits = as_text(self._rules.name), self._permits
                text = f"semaphore {name!r} has {as_text(stored.value)} permits, not {permits}; see resize()"
                raise UsageError(text, name=name, stored=parse_count(stored.value), asked=permits)
            await retrier.txn(Txn((missing(self._count_key),), (Put(self._count_key, number),)))

    async def _advance(self, ticket: Ticket, fence: int, options: AcquireOptions, retrier: Retrier) -> bool:
        """Return True if a permit is available. Otherwise wait until that may have changed."""
        seen, permits = await self._look(ticket, fence, retrier)
        count = seen.range(1).first
        ahead = list(seen.range(3).items)
        if not all(self._rules.is_rival(item) for item in ahead):
            ahead = await self._rivals_ahead(fence, retrier)
        if len(ahead) < permits:
            if seen.range(4).items:
                await self._announce(ticket, fence, retrier)
            return True
        if not options.wait:
            raise not_acquired(self._rules.name)
        oldest = seen.range(2).first
        resized = count is not None and (oldest is None or oldest.create_revision < count.mod_revision)
        if len(ahead) == permits or resized:
            await self._wait_for_any(ahead[:permits], ticket, seen.header.revision + 1, retrier)
        else:
            predecessor = ahead[0].key
            targets = [WatchTarget(predecessor), WatchTarget(ticket.key, puts=False)]
            await retrier.watch(targets, seen.header.revision + 1, lambda _: True)
        return False

    async def _look(self, ticket: Ticket, fence: int, retrier: Retrier) -> tuple[TxnResult, int]:
        """Read our key, the number of permits, the oldest key, the keys ahead and one key behind."""
        start, end = self._rules.start, self._rules.end
        own = Get(ticket.key, keys_only=True)
        oldest = Get(start, end, limit=1, order=Order.ASCEND, target=Target.CREATE, keys_only=True)
        behind = Get(start, end, limit=1, keys_only=True, min_create_revision=fence + 1)
        permits = self._permits
        while True:
            reads = (own, Get(self._count_key), oldest, self._ahead(fence, permits + 1), behind)
            seen = await retrier.txn(Txn(then=reads))
            check_place(seen, fence)
            count = self._permits_in(seen.range(1).first)
            if count == permits:
                return seen, permits
            permits = count  # the semaphore was resized; read as many keys as it now has permits

    async def _announce(self, ticket: Ticket, fence: int, retrier: Retrier) -> None:
        """Rewrite our key to notify the next waiter that we hold a permit."""
        again = Put(ticket.key, ignore_value=True, ignore_lease=True)
        if not (await retrier.txn(Txn((owns(ticket.key, fence),), (again,)))).succeeded:
            raise PlaceLost

    async def _wait_for_any(self, ahead: list[KeyValue], ticket: Ticket, from_revision: int, retrier: Retrier) -> None:
        """Wait until a contender ahead leaves or the number of permits changes.

        After a downward resize the predecessor may be a holder, which will not rewrite its key, so all waiters use
        this.
        """
        targets = [
            WatchTarget(self._rules.start, self._rules.end, puts=False),
            WatchTarget(self._count_key),
            WatchTarget(ticket.key, puts=False),
        ]
        keys = {item.key for item in ahead} | {self._count_key, ticket.key}
        await retrier.watch(targets, from_revision, lambda event: event.item.key in keys)

    async def holding(self, deadline: float | None, limit: int = 0) -> tuple[list[KeyValue], int]:
        """Return the contenders, as `places` does, and the number of permits.

        Raises:
            OutcomeUnknown, CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        places = await self.places(deadline, limit)
        return places, self._permits_in((await self._backend.range(Get(self._count_key), deadline=deadline)).first)

    def _permits_in(self, stored: KeyValue | None) -> int:
        return (0 if stored is None else parse_count(stored.value)) or self._permits


def parse_count(value: bytes) -> int:
    """Parse the stored number of permits, or return 0 if it is invalid."""
    return int(value) if value.isdigit() and len(value) < 10 else 0


class AsyncPermit(AsyncGuard):
    """The guard of a permit."""

    _kind = "Permit"


class AsyncSemaphore(AsyncAcquirable[AsyncPermit]):
    """A fair semaphore, like `threading.BoundedSemaphore`: ``async with client.semaphore("pool", 3): ...``.

    The semaphore has the interface of `lock`, so only the holder of a permit can release it.

    Args:
        name: The name of the semaphore.
        value: The number of permits. Acquiring raises `UsageError` if it differs from the stored number.
        ttl: How long a permit outlives a holder that has crashed or lost its connection.
        timeout: As for `lock`.
        on_lost: Called with the guard if a permit is lost.

    Raises:
        UsageError: If the name is empty, or `value` or a duration is invalid.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     pool = client.semaphore("pool", 2)
        ...     async with pool, pool:
        ...         await pool.acquire(blocking=False) is False
        True
    """

    _guard = AsyncPermit
    _wait_time = staticmethod(at_least_zero)

    def __init__(
        self,
        client: RecipeClient,
        name: str | bytes,
        value: int = 1,
        *,
        ttl: Duration = 10,
        timeout: Timeout = DEFAULT,
        on_lost: Callable[[AsyncPermit], object] | None = None,
    ) -> None:
        super().__init__(client, name, ttl=ttl, timeout=timeout, on_lost=on_lost)
        self.value = check_int(value, "value", minimum=1, maximum=MAX_PERMITS)
        """The total number of permits, as configured on this object."""

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} value={self.value} ttl={self._ttl:g}>"

    async def resize(self, value: int, *, timeout: Timeout = DEFAULT) -> None:
        """Change the number of permits for all clients. Current holders keep their permits.

        Objects that were created with the old number raise `UsageError` from then on.

        Raises:
            UsageError: If the number of permits is invalid.
            CallTimeout: If the timeout expired. The change may have been applied.
            RequestRefused, HistoryLost, ClosedError.
        """
        check_int(value, "value", minimum=1, maximum=MAX_PERMITS)
        retrier = Retrier(self._client._backend, call_deadline(self._client._backend, timeout))
        await run_async(retrier.overwrite(permit_count_of(self._key), b"%d" % value))
        self.value = value

    def _scopes(self) -> Collection[bytes]:
        return (permit_count_of(self._key),)

    def _capacity(self) -> int:
        return self.value

    def _queue(self, backend: Backend) -> PermitQueue:
        return PermitQueue(backend, self._key, self.value)

    async def _locked(self, timeout: Timeout) -> bool:
        return len(await self._contenders(timeout)) >= self.value

    async def _contenders(self, timeout: Timeout, limit: int = 0) -> list[Contender]:
        backend = self._client._backend
        places, permits = await run_async(self._queue(backend).holding(call_deadline(backend, timeout), limit))
        return semaphore_contenders(places, permits)
