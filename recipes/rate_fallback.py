"""A rate limit with `fail_open`, whose client has a bucket of its own for the time in which the limits are local.

That bucket also counts the tokens that the server has granted, or each outage would begin with a full one.
"""

from __future__ import annotations

import threading
from typing import Final

from coord._backend.backend import Backend
from coord._backend.patience import QUIET_SECONDS
from coord.errors import CallTimeout
from coord.recipes._base import admission
from coord.recipes._base.deadline import Deadline
from coord.recipes._base.fail_open import Fallback, PerClient
from coord.recipes._base.recipe import RecipeClient
from coord.recipes.token_bucket import BucketState, TokenBucket

FIRST_SWEEP: Final = 1000
"""The number of buckets from which on the full ones are dropped, whenever that number has doubled."""


class OwnBuckets:
    """The tokens that one client has taken from each limit. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._states: dict[bytes, tuple[BucketState, int]] = {}  # with the time at which the bucket is full again
        self._sweep_at = FIRST_SWEEP

    def take(self, bucket: TokenBucket, tokens: int) -> float:
        """Take tokens and return 0, or take none and return the seconds until there are enough."""
        with self._lock:
            now = bucket.now()
            before, _ = self._states.get(bucket._key, (None, 0))
            after = bucket.apply(before, tokens, now)
            if after is None:
                return bucket._delay(before, tokens, 0.0)

            self._states[bucket._key] = after, now + bucket._fill_time
            if len(self._states) > self._sweep_at:
                self._states = {key: (state, full) for key, (state, full) in self._states.items() if full > now}
                self._sweep_at = max(FIRST_SWEEP, 2 * len(self._states))
            return 0.0

    def refill(self, bucket: TokenBucket) -> None:
        """Forget the takes from one limit."""
        with self._lock:
            self._states.pop(bucket._key, None)


own_buckets: Final = PerClient(OwnBuckets)


async def acquire(client: RecipeClient, patience: float, bucket: TokenBucket, tokens: int, deadline: Deadline) -> None:
    """Like `TokenBucket.acquire`, but from the client's own bucket while the limits are local."""
    backend = client._backend
    fallback = Fallback.of(backend, patience)
    own = own_buckets.of(backend)

    async def acquire_shared() -> bool:
        await bucket.acquire(tokens, deadline)
        return True

    while not await fallback.shared(client, bucket._key, acquire_shared):
        if not (delay := own.take(bucket, tokens)):
            return
        bucket._check_delay(delay, deadline)
        if await _wait_locally(backend, fallback, bucket, tokens, deadline):
            return
    own.take(bucket, tokens)


async def _wait_locally(
    backend: Backend, fallback: Fallback, bucket: TokenBucket, tokens: int, deadline: Deadline
) -> bool:
    """Take tokens from the client's own bucket, after the earlier waiters. Return False once the limits are shared."""

    async def wait_as_first(_admitted: Deadline) -> bool:
        while fallback.is_local:
            if not (delay := own_buckets.of(backend).take(bucket, tokens)):
                return True
            bucket._check_delay(delay, deadline)
            await backend.sleep(until=backend.now() + min(delay, QUIET_SECONDS))
        return False

    try:
        return await admission.when_admitted(backend, bucket._key, 1, wait_as_first, deadline)
    except CallTimeout:
        raise bucket._exceeded(tokens / bucket._rate.per_second) from None
