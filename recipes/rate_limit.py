"""A cluster-wide rate limit, implemented as a shared token bucket.

One key holds the time at which the bucket will be full. Acquiring tokens advances that time by compare-and-swap. If
there are too few tokens, the caller reserves future ones in the same way and sleeps until they are available. There is
therefore no polling, callers are served in request order, and the wait is known before any token is consumed.

The key also holds the bucket's clock: the latest wall-clock time of any caller. A caller with a slower clock does not
move it backwards.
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
from coord._core.validation import check_int, check_number
from coord.errors import CallTimeout, UsageError, WaitTimeout
from coord.ops import Delete, Get, Txn
from coord.recipes._base.client import Named, PerBackend, RecipeClient
from coord.recipes._base.keys import own_range
from coord.recipes._base.retry import Retrier, back_off
from coord.recipes._base.waiting import wait_limit

logger = logging.getLogger("coord.rate_limit")

SECOND: Final = 1_000_000
"""Stored times are whole microseconds. Costs are rounded up, so rounding never grants extra tokens."""

MIN_RATE: Final = 1 / (1000 * 366 * 86400)

FRESH_SECONDS: Final = 1.0
"""How long the cached state may be used to reject calls without a request."""

MAX_CLOCK_LEAD: Final = 60 * SECOND
"""If the bucket's clock is ahead of the local clock by more than this, it is considered wrong and is set back."""


class Rate(NamedTuple):
    """The refill rate of a bucket in tokens per second, and its capacity."""

    per_second: float
    burst: int

    @property
    def fill_time(self) -> int:
        """Microseconds needed to fill an empty bucket."""
        return math.floor(self.burst * SECOND / self.per_second)

    def cost(self, tokens: int) -> int:
        """Return the microseconds needed to refill this many tokens."""
        return math.ceil(tokens * SECOND / self.per_second)


class BucketState(NamedTuple):
    """The stored state of a bucket. Times are Unix microseconds.

    Attributes:
        full_at: When the bucket will be full.
        clock: The bucket's clock at the time of the write.
        writer: Identifies the call that wrote the state.
    """

    full_at: int
    clock: int
    writer: str = "-"

    def encode(self) -> bytes:
        """Return the stored value."""
        return f"{self.full_at} {self.clock} {self.writer}".encode()


def parse_state(item: KeyValue) -> BucketState:
    """Parse the key of a bucket.

    Raises:
        UsageError: If the key holds anything else.
    """
    try:
        full_at, clock, writer = item.value.decode().split(" ")
        return BucketState(int(full_at), int(clock), writer)
    except ValueError as error:
        raise UsageError(f"{item.name!r} does not hold the state of a rate limit: {item.value[:80]!r}") from error


class Reservation(NamedTuple):
    """The result of a request for tokens.

    Attributes:
        granted: False if the tokens would be available too late, in which case none were consumed.
        ready: When the tokens are available, by the backend's clock.
    """

    granted: bool
    ready: float


class TokenBucket:
    """The algorithm of a rate limit. Thread-safe.

    Args:
        backend: Sends the requests.
        name: The name of the rate limit.
        rate: The refill rate and capacity.
        wall_clock: Returns the Unix time.
        salt: Identifies this client's writes. It must differ between clients.
    """

    def __init__(self, backend: Backend, name: bytes, rate: Rate, wall_clock: Callable[[], float], salt: str) -> None:
        self._backend = backend
        self._rate = rate
        self._wall_clock = wall_clock
        self._salt = salt
        self._calls = itertools.count(1)  # thread-safe
        self._key: Final = own_range(b"rate-limits", name)
        self._seen: KeyValue | None = None  # may be stale; each write compares its revision
        self._seen_at = float("-inf")
        self._warned = False

    async def take(self, tokens: int, deadline: float | None, *, wait: bool = True) -> Reservation:
        """Reserve tokens that are available by the deadline, or immediately if `wait` is false. Does not sleep.

        Raises:
            CallTimeout: If the server is unreachable. The tokens may have been consumed.
        """
        writer = f"{self._salt}-{next(self._calls)}"
        retrier = Retrier(self._backend, deadline)
        conflicts = 0
        while True:
            seen_at, seen = self._seen_at, self._seen
            state = self.state_after(seen, tokens, writer)
            ready = self._ready_at(state)
            if (not wait and self._waiting_time(state)) or (deadline is not None and ready > deadline):
                # A newer state can only have fewer tokens, unless the bucket was reset.
                if self._backend.now() - seen_at < FRESH_SECONDS:
                    return Reservation(False, ready)
                try:
                    self._remember((await retrier.read(Get(self._key))).first)
                except CallTimeout:
                    return Reservation(False, ready)
                continue
            _, item = await retrier.swap(self._key, seen, state.encode())
            self._remember(item)
            if item is not None and (found := parse_state(item)).writer == writer:  # also after a lost response
                return Reservation(True, self._ready_at(found))
            conflicts += 1
            await back_off(self._backend, conflicts, self._salt.encode())

    async def available(self, deadline: float | None) -> float:
        """Return the number of tokens currently available."""
        state = self._current_state((await self._backend.range(Get(self._key), deadline=deadline)).first)
        until_full = max(0, state.full_at - state.clock)
        return max(0, self._rate.fill_time - until_full) * self._rate.per_second / SECOND

    async def reset(self, deadline: float | None) -> None:
        """Refill the bucket to its capacity."""
        await self._backend.txn(Txn(then=(Delete(self._key),)), deadline=deadline)
        self._seen = None

    def state_after(self, seen: KeyValue | None, tokens: int, writer: str) -> BucketState:
        """Return the state after consuming tokens."""
        state = self._current_state(seen)
        return BucketState(max(state.full_at, state.clock) + self._rate.cost(tokens), state.clock, writer)

    def _current_state(self, seen: KeyValue | None) -> BucketState:
        """Return the stored state, with the bucket's clock advanced to the current time."""
        wall = int(self._wall_clock() * SECOND)
        if seen is None:
            return BucketState(wall, wall)
        state = parse_state(seen)
        ahead = state.clock - wall
        if ahead <= MAX_CLOCK_LEAD:
            return state._replace(clock=max(state.clock, wall))
        if not self._warned:
            self._warned = True
            text = "rate limit %r was written by a host that is %.0f s ahead of the local clock; setting it back"
            logger.warning(text, as_text(self._key), ahead / SECOND)
        # Shift both times equally, so that no tokens are gained.
        return state._replace(full_at=state.full_at - ahead, clock=wall)

    def _waiting_time(self, state: BucketState) -> int:
        """Return the microseconds until the most recently reserved tokens are available."""
        return max(0, state.full_at - state.clock - self._rate.fill_time)

    def _ready_at(self, state: BucketState) -> float:
        return self._backend.now() + self._waiting_time(state) / SECOND

    def _remember(self, item: KeyValue | None) -> None:
        self._seen, self._seen_at = item, self._backend.now()


class AsyncRateLimit(Named):
    """A rate limit shared between processes: ``await client.rate_limit("mails", 100).acquire()``.

    The limit is a token bucket that refills at a fixed rate. All clients must pass the same rate, period and burst.
    Threads and tasks can share one object.

    Args:
        name: The name of the rate limit.
        rate: The number of tokens added per period.
        per: The length of the period.
        burst: The capacity of the bucket. The default is one period's worth of tokens, and at least 1.

    Raises:
        UsageError: If an argument is invalid.

    Example:
        >>> import coord
        >>> async with coord.aio.connect("memory://") as client:
        ...     mails = client.rate_limit("mails", 2, per="1h")
        ...     [await mails.try_acquire() for _ in range(3)]
        [True, True, False]
    """

    _what = "rate limit"

    def __init__(
        self, client: RecipeClient, name: str | bytes, rate: float, *, per: Duration = 1, burst: int | None = None
    ) -> None:
        super().__init__(client, name)
        length = seconds(per, "per")
        if not (length and MIN_RATE <= check_number(rate, "rate") / length <= SECOND):
            raise UsageError(f"rate must be between one per 1,000 years and a million per second, got {rate} per {per}")
        capacity = max(1, math.floor(rate)) if burst is None else check_int(burst, "burst", minimum=1)
        key, speed = self._key, Rate(rate / length, capacity)
        self._rate = speed
        self._bucket = PerBackend(
            client, lambda backend: TokenBucket(backend, key, speed, time.time, secrets.token_hex(6))
        )

    async def acquire(self, n: int = 1, *, timeout: Timeout = DEFAULT) -> None:
        """Consume `n` tokens, waiting until they are available.

        Callers are served in request order. By default there is no timeout; a timeout of 0 does not wait. Tokens are
        not refunded if the wait is interrupted.

        Raises:
            WaitTimeout: If the tokens would not be available in time. It is raised immediately; see its `retry_after`.
            CallTimeout: If the server is unreachable.
            UsageError: If `n` exceeds the burst.
        """
        backend, tokens = self._client._backend, self._check_tokens(n)
        within = wait_limit(backend, timeout)
        reservation = await run_async(self._bucket().take(tokens, within.deadline, wait=within.wait))
        if not reservation.granted:
            after = max(0.0, reservation.ready - backend.now())
            text = f"rate limit {self.name!r} exceeded; retry in {after:.3f} s"
            raise WaitTimeout(text, name=self.name, retry_after=after)
        await run_async(backend.sleep(until=reservation.ready))

    async def try_acquire(self, n: int = 1) -> bool:
        """Consume `n` tokens if they are available now, and return whether they were consumed.

        Raises:
            CallTimeout: If the server is unreachable. The tokens may have been consumed.
            UsageError: If `n` exceeds the burst.
        """
        tokens, deadline = self._check_tokens(n), self._deadline(DEFAULT)
        return (await run_async(self._bucket().take(tokens, deadline, wait=False))).granted

    async def available(self, *, timeout: Timeout = DEFAULT) -> float:
        """Return the number of tokens currently available.

        Raises:
            CallTimeout, Unavailable: If the server is unreachable.
        """
        return await run_async(self._bucket().available(self._deadline(timeout)))

    async def reset(self, *, timeout: Timeout = DEFAULT) -> None:
        """Refill the bucket.

        Raises:
            CallTimeout, Unavailable, OutcomeUnknown: If the server is unreachable.
        """
        await run_async(self._bucket().reset(self._deadline(timeout)))

    def _check_tokens(self, n: int) -> int:
        return check_int(n, "n", minimum=1, maximum=self._rate.burst)
