"""A latch is counted down to zero, and releases everybody who waits for that.

The count is stored in ``coord/latches/<name>/count``. A count-down compares the revision of the count that it has read,
and in the same transaction creates a key for this call below ``coord/latches/<name>/calls/``. If the answer is lost,
that key tells whether the call was counted. If it is missing, the request can be repeated safely: of the two attempts,
only one can succeed. The key is attached to the client's lease and deleted at the end of the call.

The last count-down also writes ``coord/latches/<name>/done``. Waiters watch only this key.
"""

from __future__ import annotations

import re
from typing import Final

from coord._core.backend import Backend, Session, Ticket
from coord._core.coroutines import run_async
from coord._core.durations import Timeout
from coord._core.keys import as_text
from coord._core.model import DEFAULT, KeyValue
from coord.errors import CallTimeout, LeaseLost, LeaseNotFound, OutcomeUnknown, Unavailable, UsageError
from coord.ops import Get, Put, Txn, unchanged
from coord.recipes._base.client import RecipeClient
from coord.recipes._base.keys import latch_calls_of, latch_count_of, latch_done_of
from coord.recipes._base.retry import Retrier
from coord.recipes._base.wait_queue import AcquireOptions, Waiter, with_session
from coord.recipes.barriers.barrier import BarrierBase, WaitLimit, wait_for_key

MAX_COUNT: Final = 100_000_000

TTL: Final = 10.0
"""Time to live of the lease to which the key of a running call is attached, in seconds."""

_COUNT: Final = re.compile(rb"([0-9]{1,9}) of ([0-9]{1,9})")


# --- The algorithm


class StoredLatch:
    """The stored state of one latch.

    Args:
        backend: The backend for all requests.
        name: Name of the latch.
        initial: The initial count.
    """

    def __init__(self, backend: Backend, name: bytes, initial: int) -> None:
        self._backend = backend
        self._name = name
        self._initial = initial
        self._count_key = latch_count_of(name)
        self._done_key = latch_done_of(name)

    async def count_down(self, steps: int, deadline: float | None) -> int:
        """Count down exactly once, and return the new count. Does nothing if the count is 0.

        Raises:
            UsageError: If the latch has another initial count.
            CallTimeout: If it was not counted down in time.
            OutcomeUnknown: If it is unknown whether it was counted down.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        options = AcquireOptions(TTL, deadline)
        return await with_session(
            self._backend, options, lambda session: self._count_down_with(session, steps, deadline)
        )

    async def _count_down_with(self, session: Session, steps: int, deadline: float | None) -> int:
        ticket = self._backend.ticket(session, latch_calls_of(self._name))
        call = Waiter()
        self._backend.hold(ticket, call)
        try:
            return await _CountDown(self, ticket, Retrier(self._backend, deadline, session)).run(steps)
        finally:
            await self._backend.withdraw(ticket)

    async def read(self, ticket: Ticket, retrier: Retrier) -> tuple[KeyValue | None, bool]:
        """The stored count, and whether the ticket's call was counted."""
        seen = await retrier.txn(Txn(then=(Get(self._count_key), Get(ticket.key, keys_only=True))))
        return seen.range(0).first, bool(seen.range(1).items)

    def request(self, ticket: Ticket, stored: KeyValue | None, count: int) -> Txn:
        """Write a new count if the stored one is unchanged."""
        writes = (
            Put(self._count_key, b"%d of %d" % (count, self._initial)),
            Put(ticket.key, lease=ticket.session.lease),
        )
        return Txn((unchanged(self._count_key, stored),), writes if count else (*writes, Put(self._done_key)))

    def parse(self, stored: KeyValue | None) -> int:
        """The stored count as a number.

        Raises:
            UsageError: If the latch has another initial count.
        """
        if stored is None:
            return self._initial
        found = _COUNT.fullmatch(stored.value)
        initial = int(found[2]) if found else 0
        if found is None or initial != self._initial:
            name = as_text(self._name)
            text = f"latch {name!r} has the initial count {initial}, not {self._initial}"
            raise UsageError(text, name=name, stored=initial, asked=self._initial)
        return int(found[1])

    async def count(self, deadline: float | None) -> int:
        """The current count.

        Raises:
            UsageError: If the latch has another initial count.
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError: If the request fails.
        """
        return self.parse((await self._backend.range(Get(self._count_key), deadline=deadline)).first)

    async def wait_for_zero(self, limit: WaitLimit) -> None:
        """Wait until the count is 0.

        Raises:
            UsageError: If the latch has another initial count.
            CallTimeout: If the limit was reached.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        stored = await Retrier(self._backend, limit.deadline).read(Get(self._count_key))
        if self.parse(stored.first):
            await wait_for_key(self._backend, self._done_key, lambda item: item is not None, limit)


class _CountDown:
    """One count-down, repeated until its outcome is known."""

    def __init__(self, latch: StoredLatch, ticket: Ticket, retrier: Retrier) -> None:
        self._latch = latch
        self._ticket = ticket
        self._retrier = retrier
        # True if an earlier attempt may have been counted. A missing key does not disprove that: somebody may have
        # revoked the lease, and the key with it. The client learns that with its next claim, so a claim that succeeds
        # proves that the earlier attempts failed.
        self._may_have_counted = False

    async def run(self, steps: int) -> int:
        """Count down, and return the new count.

        Raises:
            OutcomeUnknown: If the call ended before the outcome was known.
            LeaseLost, CallTimeout: If the call ended early and was not counted.
        """
        try:
            while True:
                stored, counted = await self._latch.read(self._ticket, self._retrier)
                count = self._latch.parse(stored)
                if counted or not count:
                    return count
                count = max(0, count - steps)
                if await self._attempt(self._latch.request(self._ticket, stored, count)):
                    return count
        except (LeaseLost, CallTimeout) as trouble:
            if not self._may_have_counted:
                raise
            raise OutcomeUnknown("it is unknown whether the latch was counted down") from trouble

    async def _attempt(self, request: Txn) -> bool:
        before, self._may_have_counted = self._may_have_counted, True
        try:
            done = (
                await self._retrier.backend.claim(self._ticket, request, deadline=self._retrier.attempt())
            ).succeeded
        except OutcomeUnknown as trouble:
            await self._retrier.pause(trouble)
            return False
        except (Unavailable, CallTimeout) as trouble:
            self._may_have_counted = before
            await self._retrier.pause(trouble)
            return False
        except LeaseLost as loss:
            if isinstance(loss.__cause__, LeaseNotFound):
                self._may_have_counted = before
            raise
        self._may_have_counted = before and not done
        return done


# --- The latch


def _checked(number: int, what: str) -> int:
    if isinstance(number, bool) or not isinstance(number, int) or not 1 <= number <= MAX_COUNT:
        raise UsageError(f"{what} must be an integer from 1 to {MAX_COUNT}, not {number!r}")
    return number


class AsyncLatch(BarrierBase):
    """Releases all waiters once it was counted down to zero: ``await client.latch("ready", 3).count_down()``.

    The first count-down stores the initial count. A latch can be used once.

    Args:
        name: Name of the latch.
        count: The initial count, the same for all users of the latch.

    Raises:
        UsageError: If the name is empty or the count is invalid.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     latch = client.latch("ready", 2)
        ...     await latch.count_down()
        ...     await latch.count_down()
        ...     await latch.wait()
        1
        0
    """

    what = "latch"

    def __init__(self, client: RecipeClient, name: str | bytes, count: int) -> None:
        super().__init__(client, name)
        self._initial = _checked(count, "count")

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} of {self._initial}>"

    @property
    def _stored(self) -> StoredLatch:
        # The backend may change: the default asyncio client has one for each event loop.
        return StoredLatch(self._client._backend, self._key, self._initial)

    async def count_down(self, n: int = 1, *, timeout: Timeout = DEFAULT) -> int:
        """Count down by `n`, but not below 0, and return the new count.

        Each call is counted exactly once, even if requests have to be repeated.

        Raises:
            UsageError: If `n` is not a positive integer, or the latch has another initial count.
            CallTimeout: If it was not counted down in time.
            OutcomeUnknown: If it is unknown whether it was counted down.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        return await run_async(self._stored.count_down(_checked(n, "n"), self._deadline(timeout)))

    async def wait(self, *, timeout: Timeout = DEFAULT) -> None:
        """Wait until the count is 0.

        Args:
            timeout: Seconds to wait. There is no limit by default, and 0 does not wait.

        Raises:
            UsageError: If the latch has another initial count.
            CallTimeout: If the count was not 0 in time.
            RequestRefused, HistoryLost, ClosedError: If a request fails for good.
        """
        try:
            await run_async(self._stored.wait_for_zero(self._limit(timeout)))
        except CallTimeout as late:
            raise self._timed_out() from late.__cause__

    async def count(self, *, timeout: Timeout = DEFAULT) -> int:
        """The current count.

        Raises:
            UsageError: If the latch has another initial count.
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError: If the request fails.
        """
        return await run_async(self._stored.count(self._deadline(timeout)))
