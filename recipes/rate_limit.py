"""A rate limit for the whole cluster: a token bucket that all processes share.

The bucket is one key. It holds the time at which the bucket will be full, and the time of the bucket's own clock.
Taking tokens moves the first time forward by what the tokens cost, on condition that the key still has the revision
that was read.

**Waiting.** If there are too few tokens, a caller takes those that will come next in the same way, and sleeps until
they are there. So no caller polls, callers are served in the order of their requests, and the waiting time is known
before anything is taken.

**Clocks.** The bucket's clock is the newest wall clock time of all who took tokens. It never goes back when a caller
with a slower clock comes.
"""

from __future__ import annotations

import itertools
import logging
import math
import secrets
import time
from collections.abc import Callable
from typing import Final, NamedTuple

from coord._core.backend import Backend
from coord._core.coroutines import run_async
from coord._core.durations import Duration, Timeout, seconds
from coord._core.keys import as_text
from coord._core.model import DEFAULT, KeyValue
from coord.errors import CallTimeout, UsageError
from coord.ops import Delete, Get, Put, Txn, unchanged
from coord.recipes._base.client import Named, PerBackend, RecipeClient
from coord.recipes._base.keys import own_range
from coord.recipes._base.retry import Retrier, back_off
from coord.recipes.barriers.barrier import wait_limit

logger = logging.getLogger("coord.rate_limit")

SECOND: Final = 1_000_000
"""Stored times are whole microseconds. Costs are rounded up, so that rounding never gives away tokens."""

FRESH_SECONDS: Final = 1.0
"""How long a call may be refused because of the last known state, without a request."""

MAX_CLOCK_LEAD: Final = 60 * SECOND
"""How far the bucket's clock may be ahead of a caller's. Beyond that, another clock was wrong, and it is set back."""


def bucket_key(name: bytes) -> bytes:
    """The key that holds the bucket of a rate limit."""
    return own_range(b"rate-limits", name)


class Rate(NamedTuple):
    """How fast a bucket fills, and how much it holds.

    Attributes:
        per_second: Tokens per second.
        burst: Capacity of the bucket in tokens.
    """

    per_second: float
    burst: int

    @property
    def fill_time(self) -> int:
        """Microseconds until the empty bucket is full."""
        return math.floor(self.burst * SECOND / self.per_second)

    def cost(self, tokens: int) -> int:
        """Microseconds in which this number of tokens comes."""
        return math.ceil(tokens * SECOND / self.per_second)


class BucketState(NamedTuple):
    """The stored state of a bucket. Times are microseconds since 1970.

    Attributes:
        full_at: When the bucket will be full.
        clock: The bucket's clock when the state was written.
        writer: The call that wrote it.
    """

    full_at: int
    clock: int
    writer: str = "-"

    def encode(self) -> bytes:
        """The stored value."""
        return f"{self.full_at} {self.clock} {self.writer}".encode()


def parse_state(item: KeyValue) -> BucketState:
    """The state in a stored value.

    Raises:
        UsageError: If the key holds something else.
    """
    try:
        full_at, clock, writer = item.value.decode().split(" ")
        return BucketState(int(full_at), int(clock), writer)
    except ValueError as error:
        raise UsageError(f"{item.name!r} does not hold the state of a rate limit: {item.value[:80]!r}") from error


class Reservation(NamedTuple):
    """The result of a call.

    Attributes:
        granted: False if the tokens would have come too late. Nothing was taken then.
        ready: When the tokens are there, by the backend's clock.
    """

    granted: bool
    ready: float


class TokenBucket:
    """The algorithm of a rate limit. Several threads or tasks may use it at the same time.

    Args:
        backend: The backend for all requests.
        name: The name of the rate limit.
        rate: Its rate, which must be the same for all users of the name.
        wall_clock: Returns the wall clock time in seconds since 1970.
        salt: Different for each user; it identifies calls.
    """

    def __init__(self, backend: Backend, name: bytes, rate: Rate, wall_clock: Callable[[], float], salt: str) -> None:
        self._backend = backend
        self._rate = rate
        self._wall_clock = wall_clock
        self._salt = salt
        self._calls = itertools.count(1)  # safe to use from several threads
        self._key: Final = bucket_key(name)
        self._seen: KeyValue | None = None  # the last known state; a write verifies it by its revision
        self._seen_at = float("-inf")
        self._warned = False

    async def take(self, tokens: int, deadline: float | None, *, wait: bool = True) -> Reservation:
        """Take tokens that are there, or will come before the deadline. Does not sleep until they come.

        Args:
            tokens: How many.
            deadline: When the tokens must be there, None for any time.
            wait: False to take only tokens that are there now.

        Raises:
            UsageError: If the key holds something else.
            CallTimeout: If the server did not answer in time. The tokens may be lost.
            RequestRefused, HistoryLost, ForkedError, ClosedError.
        """
        writer = f"{self._salt}-{next(self._calls)}"
        retrier = Retrier(self._backend, deadline)
        conflicts = 0
        while True:
            seen_at, seen = self._seen_at, self._seen
            state = self.state_after(seen, tokens, writer)
            ready = self._ready_at(state)
            if (not wait and self._waiting_time(state)) or (deadline is not None and ready > deadline):
                # Since then, others can only have taken more, unless someone reset the bucket.
                if self._backend.now() - seen_at < FRESH_SECONDS:
                    return Reservation(False, ready)
                try:
                    self._remember((await retrier.read(Get(self._key))).first)
                except CallTimeout:
                    return Reservation(False, ready)
                continue
            request = Txn((unchanged(self._key, seen),), (Put(self._key, state.encode()),), (Get(self._key),))
            answer = await retrier.txn(request)
            if answer.succeeded:
                self._remember(KeyValue(self._key, state.encode(), mod_revision=answer.header.revision))
                return Reservation(True, self._ready_at(state))
            item = answer.range(0).first
            self._remember(item)
            found = None if item is None else parse_state(item)
            if found is not None and found.writer == writer:
                return Reservation(True, self._ready_at(found))  # the answer to an earlier attempt was lost
            conflicts += 1
            await back_off(self._backend, conflicts, self._salt.encode())

    async def available(self, deadline: float | None) -> float:
        """The number of tokens that are there now.

        Raises:
            UsageError: If the key holds something else.
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        state = self._current_state((await self._backend.range(Get(self._key), deadline=deadline)).first)
        until_full = max(0, state.full_at - state.clock)
        return max(0, self._rate.fill_time - until_full) * self._rate.per_second / SECOND

    async def reset(self, deadline: float | None) -> None:
        """Fill the bucket.

        Raises:
            CallTimeout, OutcomeUnknown, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        await self._backend.txn(Txn(then=(Delete(self._key),)), deadline=deadline)
        self._seen = None

    def state_after(self, seen: KeyValue | None, tokens: int, writer: str) -> BucketState:
        """The state after tokens were taken."""
        state = self._current_state(seen)
        return BucketState(max(state.full_at, state.clock) + self._rate.cost(tokens), state.clock, writer)

    def _current_state(self, seen: KeyValue | None) -> BucketState:
        """The stored state with the bucket's clock advanced to now."""
        wall = int(self._wall_clock() * SECOND)
        if seen is None:
            return BucketState(wall, wall)
        state = parse_state(seen)
        ahead = state.clock - wall
        if ahead <= MAX_CLOCK_LEAD:
            return state._replace(clock=max(state.clock, wall))
        if not self._warned:
            self._warned = True
            logger.warning(
                "the rate limit %r was used by a host whose clock is %.0f s ahead of this machine's; it is set back",
                as_text(self._key),
                ahead / SECOND,
            )
        # Both times go back by the same amount, so that nobody gains tokens.
        return state._replace(full_at=state.full_at - ahead, clock=wall)

    def _waiting_time(self, state: BucketState) -> int:
        """Microseconds until the tokens that were taken last are there."""
        return max(0, state.full_at - state.clock - self._rate.fill_time)

    def _ready_at(self, state: BucketState) -> float:
        return self._backend.now() + self._waiting_time(state) / SECOND

    def _remember(self, item: KeyValue | None) -> None:
        self._seen, self._seen_at = item, self._backend.now()


class AsyncRateLimit(Named):
    """Limits how often all processes together do something: ``await client.rate_limit("mails", 100).acquire()``.

    The limit is a token bucket: tokens come at a fixed rate, and each call takes one or more. All users of a name must
    give the same rate, period and burst. Any number of threads or tasks may use one object.

    Args:
        name: The name of the limit.
        rate: Number of tokens that come in each period.
        per: The period: seconds, a timedelta, or text like ``"1m"``.
        burst: Number of tokens that can be taken at once after a pause. Defaults to the tokens of one period, at least
            1.

    Raises:
        UsageError: If the name is empty, or the rate, period or burst is invalid.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     mails = client.rate_limit("mails", 2, per="1h")
        ...     [await mails.try_acquire() for _ in range(3)]
        [True, True, False]
    """

    what = "rate limit"

    def __init__(
        self, client: RecipeClient, name: str | bytes, rate: float, *, per: Duration = 1, burst: int | None = None
    ) -> None:
        super().__init__(client, name)
        length = seconds(per, "per")
        if isinstance(rate, bool) or not isinstance(rate, (int, float)) or not 0 < rate < math.inf or not length:
            raise UsageError(f"a rate is a number of tokens above 0 in a time above 0, not {rate!r} in {per!r}")
        capacity = max(1, math.floor(rate)) if burst is None else burst
        if isinstance(capacity, bool) or not isinstance(capacity, int) or capacity < 1:
            raise UsageError(f"burst is a whole number above 0, or None, not {burst!r}")
        key, speed = self._key, Rate(rate / length, capacity)
        if speed.cost(1) > 1000 * 366 * 86400 * SECOND or speed.per_second > SECOND:
            raise UsageError(
                f"a rate is from one token in 1,000 years to a million per second, not {rate!r} in {per!r}"
            )
        self._rate = speed
        self._bucket = PerBackend(
            client, lambda backend: TokenBucket(backend, key, speed, time.time, secrets.token_hex(6))
        )

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} {self._rate.per_second:g}/s burst={self._rate.burst}>"

    async def acquire(self, n: int = 1, *, timeout: Timeout = DEFAULT) -> None:
        """Take `n` tokens, and wait until they are there.

        Callers are served in the order of their requests. By default there is no time limit; a timeout of 0 does not
        wait. If the caller is interrupted while it waits, its tokens are lost.

        Raises:
            CallTimeout: If the tokens do not come in time. It is raised at once, and nothing is taken. Its
                `retry_after` is the number of seconds until they would come.
            UsageError: If `n` is larger than the burst.
            RequestRefused, HistoryLost, ClosedError.
        """
        backend, tokens = self._client._backend, self._check_tokens(n)
        within = wait_limit(backend, timeout)
        reservation = await run_async(self._bucket().take(tokens, within.deadline, wait=within.wait))
        if not reservation.granted:
            after = max(0.0, reservation.ready - backend.now())
            raise CallTimeout(
                f"rate limit {self.name!r}: {after:.3f} s until {tokens} of {self._rate.burst} tokens are there",
                name=self.name,
                retry_after=after,
            )
        await run_async(backend.sleep(until=reservation.ready))

    async def try_acquire(self, n: int = 1) -> bool:
        """Take `n` tokens if they are there. No request is made while it is known that they are not.

        Raises:
            CallTimeout: If the server did not answer in time. The tokens may be lost.
            UsageError: If `n` is larger than the burst.
            RequestRefused, HistoryLost, ClosedError.
        """
        tokens, deadline = self._check_tokens(n), self._deadline(DEFAULT)
        return (await run_async(self._bucket().take(tokens, deadline, wait=False))).granted

    async def available(self, *, timeout: Timeout = DEFAULT) -> float:
        """The number of tokens that are there now.

        Raises:
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        return await run_async(self._bucket().available(self._deadline(timeout)))

    async def reset(self, *, timeout: Timeout = DEFAULT) -> None:
        """Fill the bucket.

        Raises:
            CallTimeout, OutcomeUnknown, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        await run_async(self._bucket().reset(self._deadline(timeout)))

    def _check_tokens(self, n: int) -> int:
        if isinstance(n, bool) or not isinstance(n, int) or not 1 <= n <= self._rate.burst:
            raise UsageError(f"n is from 1 to the burst, which is {self._rate.burst}, not {n!r}")
        return n
