"""The retry policy: after each failure, `Attempts` decides whether and when to try again. No I/O.

Reads are retried until the deadline. A write is retried only if it definitely was not executed (see
`coord._wire.status`) or is idempotent. Otherwise it fails with `OutcomeUnknown`.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Final

from coord._client.address import Endpoint
from coord._core.durations import NO_WAIT, Timeout, timeout_seconds
from coord._wire import status as wire_status
from coord._wire import statuses
from coord._wire.statuses import Status
from coord.errors import CallTimeout, RequestError

DELAY_FIRST: Final = 0.025  # seconds before an endpoint is tried again
DELAY_LIMIT: Final = 1.0  # maximum seconds between attempts; bounds the time to reconnect after a restart
ATTEMPT_MINIMUM: Final = 0.25  # minimum seconds per attempt while there are other endpoints to try
TIME_LEFT_MINIMUM: Final = 0.02  # do not start an attempt with fewer seconds left
MAX_LOGINS: Final = 2  # per call; a concurrent user change can immediately invalidate the first new token


@dataclass(frozen=True, slots=True)
class Failure:
    """A failed attempt.

    Attributes:
        status: Its gRPC status.
        endpoint: The endpoint that was tried.
        sent: False if the request definitely was not sent.
        cause: The original exception.
    """

    status: Status
    endpoint: Endpoint
    sent: bool = True
    cause: BaseException | None = None

    @property
    def answered(self) -> bool:
        """True if the server gave a final response to the request."""
        row = wire_status.row(self.status)
        return not (row.leave or row.open)

    @property
    def reached(self) -> bool:
        """False if connecting to the endpoint failed."""
        return self.sent and wire_status.row(self.status).reached


@dataclass(frozen=True, slots=True)
class Retry:
    """Try again after `delay` seconds; log in first if `login`."""

    delay: float
    login: bool = False


def limits(timeout: Timeout, default: float | None, now: float) -> tuple[float | None, bool]:
    """Return a call's deadline (None for no limit) and whether it is limited to one attempt.

    Raises:
        UsageError: If the timeout is negative or not a number.
    """
    wanted = timeout_seconds(timeout, default)
    if wanted is None:
        return None, False
    if wanted == 0:
        return now + NO_WAIT, True
    return now + wanted, False


class Attempts:
    """The attempts of one call.

    Attributes:
        write: The request must not be executed twice.
        count: Number of failed attempts.
        avoid: Endpoints that failed, and should be tried last.
    """

    __slots__ = ("_deadline", "_delay", "_logins", "_once", "_started", "_unanswered", "avoid", "count", "write")

    def __init__(self, *, deadline: float | None, write: bool, once: bool = False, started: float) -> None:
        self._deadline = deadline
        self.write = write
        self._once = once
        self._started = started
        self._delay = DELAY_FIRST
        self._logins = 0
        self._unanswered = 0
        self.count = 0
        self.avoid: set[Endpoint] = set()

    def until(self, now: float, *, others: bool) -> float | None:
        """Return the deadline for the next attempt. A read reserves half of its time for other endpoints.

        Otherwise one hung server would consume the whole timeout. A write waits for its full deadline, because giving
        up earlier would needlessly leave its outcome unknown.
        """
        if self._deadline is None or self.write or not others:
            return self._deadline
        left = self._deadline - now
        return now + min(left, max(left / 2, ATTEMPT_MINIMUM))

    def connect_until(self, now: float, *, others: bool) -> float | None:
        """Return the deadline for connecting. Nothing has been sent yet, so even writes can fail over."""
        if self._deadline is None or not others:
            return self._deadline
        left = self._deadline - now
        return now + min(left, max(left / 3, ATTEMPT_MINIMUM))

    def failed(self, failure: Failure, now: float, rng: random.Random, *, fresh: bool, can_login: bool) -> Retry:
        """Decide what to do after a failure.

        Args:
            failure: The failed attempt.
            now: The current time.
            rng: Random number generator for jitter.
            fresh: Whether there is a usable endpoint that this call has not tried yet.
            can_login: Whether credentials are available.

        Raises:
            CoordError: If the call is not retried. Its cause is the original exception.
        """
        self.count += 1
        row = wire_status.row(failure.status)
        self._unanswered += failure.sent and row.open
        if row.login and can_login and self._logins < MAX_LOGINS:
            self._logins += 1
            return Retry(0.0, login=True)
        unknown = self.write and failure.sent and row.open
        if unknown or self._once or not (row.again or (row.leave and fresh)):
            raise self.error(failure, now)
        if row.leave:
            self.avoid.add(failure.endpoint)
        delay = 0.0 if fresh and row.leave else self._next_delay(rng)
        if self._deadline is not None:
            left = self._deadline - now
            if left < TIME_LEFT_MINIMUM:
                raise self.error(failure, now)
            delay = min(delay, left / 2)
        return Retry(delay)

    def _next_delay(self, rng: random.Random) -> float:
        self.avoid.clear()  # all endpoints were tried: start again
        delay = self._delay * (0.5 + rng.random())
        self._delay = min(DELAY_LIMIT, self._delay * 2)
        return delay

    def error(self, failure: Failure, now: float) -> RequestError:
        """Return the error to raise for this failure."""
        elapsed = round(now - self._started, 3)
        made = wire_status.error(
            failure.status,
            write=self.write,
            sent=failure.sent,
            endpoint=failure.endpoint.address,
            attempts=self.count,
            unanswered=self._unanswered,
            elapsed=elapsed,
        )
        if self.count > 1:
            made.add_note(f"after {self.count} attempts in {elapsed} s")
        made.__cause__ = failure.cause
        return made


def too_late() -> CallTimeout:
    """Return the error for a call whose deadline passed before anything was sent."""
    return CallTimeout(
        "the deadline passed before the request was sent",
        code=statuses.DEADLINE_EXCEEDED,
        text="",
        endpoint="",
        attempts=0,
    )
