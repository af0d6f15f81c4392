"""The blocking form of `coord.recipes.rate_limit`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

import math
import secrets
import time

from coord.errors import CallTimeout, UsageError
from coord.model import DEFAULT
from coord.program import run_blocking
from coord.recipes._common import ForPort, HasPrograms, Named, Seconds, Timeout, period
from coord.recipes.barrier import wait_limit
from coord.recipes.rate_limit import SECOND, Rate, TokenBucket


class RateLimit(Named):
    """Limits how often all processes together do something: ``client.rate_limit("mails", 100).acquire()``.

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
        >>> with coord.connect("memory://") as client:
        ...     mails = client.rate_limit("mails", 2, per="1h")
        ...     [mails.try_acquire() for _ in range(3)]
        [True, True, False]
    """

    what = "rate limit"

    def __init__(
        self, client: HasPrograms, name: str | bytes, rate: float, *, per: Seconds | str = 1, burst: int | None = None
    ) -> None:
        super().__init__(client, name)
        length = period(per, "per")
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
        self._bucket = ForPort(client, lambda port: TokenBucket(port, key, speed, time.time, secrets.token_hex(6)))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} {self._rate.per_second:g}/s burst={self._rate.burst}>"

    def acquire(self, n: int = 1, *, timeout: Timeout = DEFAULT) -> None:
        """Take `n` tokens, and wait until they are there.

        Callers are served in the order of their requests. By default there is no time limit; a timeout of 0 does not
        wait. If the caller is interrupted while it waits, its tokens are lost.

        Raises:
            CallTimeout: If the tokens do not come in time. It is raised at once, and nothing is taken. Its
                `retry_after` is the number of seconds until they would come.
            UsageError: If `n` is larger than the burst.
            RequestRefused, HistoryLost, ClosedError.
        """
        port, tokens = self._client.port, self._check_tokens(n)
        within = wait_limit(port, timeout)
        reservation = run_blocking(self._bucket().take(tokens, within.deadline, wait=within.wait))
        if not reservation.granted:
            after = max(0.0, reservation.ready - port.now())
            raise CallTimeout(
                f"rate limit {self.name!r}: {after:.3f} s until {tokens} of {self._rate.burst} tokens are there",
                name=self.name,
                retry_after=after,
            )
        run_blocking(port.sleep(until=reservation.ready))

    def try_acquire(self, n: int = 1) -> bool:
        """Take `n` tokens if they are there. No request is made while it is known that they are not.

        Raises:
            CallTimeout: If the server did not answer in time. The tokens may be lost.
            UsageError: If `n` is larger than the burst.
            RequestRefused, HistoryLost, ClosedError.
        """
        tokens, deadline = self._check_tokens(n), self._deadline(DEFAULT)
        return (run_blocking(self._bucket().take(tokens, deadline, wait=False))).granted

    def available(self, *, timeout: Timeout = DEFAULT) -> float:
        """The number of tokens that are there now.

        Raises:
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        return run_blocking(self._bucket().available(self._deadline(timeout)))

    def reset(self, *, timeout: Timeout = DEFAULT) -> None:
        """Fill the bucket.

        Raises:
            CallTimeout, OutcomeUnknown, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        run_blocking(self._bucket().reset(self._deadline(timeout)))

    def _check_tokens(self, n: int) -> int:
        if isinstance(n, bool) or not isinstance(n, int) or not 1 <= n <= self._rate.burst:
            raise UsageError(f"n is from 1 to the burst, which is {self._rate.burst}, not {n!r}")
        return n
