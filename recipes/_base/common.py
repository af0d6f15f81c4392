"""What several recipes use: durations, requests that are repeated, and functions that callers give."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import threading
import zlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any, ClassVar, Final, Generic, ParamSpec, Protocol, TypeVar, overload

from coord.errors import PASSING, TRANSIENT, CallTimeout, Compacted, CoordError, LeaseLost, OutcomeUnknown, UsageError
from coord.keys import as_text
from coord.model import LONGEST_TIMEOUT, LONGEST_TTL, Default, Event, Joined, RangeResult, TxnResult
from coord.ops import Get, Join, Txn
from coord.port import Port, Session, Ticket, WatchTarget
from coord.recipes._names import encode_name

logger = logging.getLogger("coord.background")
P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")

PARSE_ERRORS: Final = (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError)
"""What reading a stored value can raise. Other programs may have written it: a number may be 1e999, there may be text
instead of an object, and JSON may be nested a million times."""


# --- Durations

CALL_SECONDS: Final = 5.0
"""Time for a request that must be made whatever the timeout of the caller is."""

NO_WAIT: Final = 1.0
"""Time for a request of a call that does not wait."""

LONGEST: Final = 1e11
"""Every longer duration, also infinity, becomes this one: three thousand years can still be added to a time."""

_UNITS: Final = {"d": 86400.0, "h": 3600.0, "m": 60.0, "s": 1.0, "ms": 0.001}
_WRITTEN: Final = re.compile(r"(?:[0-9]+(?:\.[0-9]+)?(?:ms|[dhms]))+")
_PART: Final = re.compile(r"([0-9.]+)(ms|[dhms])")

Seconds = float | timedelta
Timeout = Seconds | Default | None


def seconds(value: Seconds, what: str) -> float:
    """A duration in seconds, at most `LONGEST`.

    Raises:
        UsageError: If it is negative or not a duration.
    """
    number = value.total_seconds() if isinstance(value, timedelta) else value
    if isinstance(number, bool) or not isinstance(number, (int, float)) or not number >= 0:
        raise UsageError(f"{what} must be seconds (0 or more) or a timedelta, not {value!r}")
    return float(min(number, LONGEST))


def period(value: Seconds | str, what: str) -> float:
    """Like `seconds`, and the duration may be text: ``"5m"``, ``"1h30m"``, ``"250ms"``.

    Raises:
        UsageError: If it is negative or not a duration.
    """
    if not isinstance(value, str):
        return seconds(value, what)
    if _WRITTEN.fullmatch(value) is None:
        raise UsageError(f"{what} must be seconds, a timedelta, or text like '5m' or '1h30m', not {value!r}")
    return min(LONGEST, sum(float(number) * _UNITS[unit] for number, unit in _PART.findall(value)))


def lifetime(value: Seconds) -> float:
    """The time to live of a lease in seconds.

    Raises:
        UsageError: If it is not a duration, or too short or too long for a lease.
    """
    number = seconds(value, "ttl")
    if not 0 < number <= LONGEST_TTL:
        raise UsageError(f"ttl is more than 0 and at most {LONGEST_TTL} seconds, not {value!r}")
    return number


def waits(timeout: Timeout) -> bool:
    """Whether a call with this timeout waits. With 0 it looks once."""
    return timeout not in (0, timedelta(0))


def call_deadline(port: Port, timeout: Timeout) -> float | None:
    """The instant at which a call gives up, None for never. DEFAULT is the timeout of the client.

    A call that does not wait (0) still has time for one request.

    Raises:
        UsageError: If `timeout` is not a duration.
    """
    if isinstance(timeout, Default):
        timeout = port.timeout
    if timeout is None:
        return None
    limit = seconds(timeout, "timeout") or NO_WAIT
    return None if limit >= LONGEST_TIMEOUT else port.now() + limit


# --- Clients


class HasPort(Protocol):
    """A client, as recipes use it."""

    @property
    def port(self) -> Port:
        """What the recipe does everything through."""
        ...


class Background(Protocol):
    """A background program of a client; see `coord.client.background`."""

    outlasts_close: bool

    @property
    def running(self) -> bool:
        """Whether the program runs."""
        ...

    @property
    def error(self) -> BaseException | None:
        """What it failed with; None while it runs, and if it ended by itself or was stopped."""
        ...

    def stop(self, *, timeout: float | None = ...) -> Any:
        """Stop it; returns whether it ended within `timeout` seconds. To be awaited in asyncio."""
        ...

    def abandon(self) -> None:
        """Stop it without waiting. May be called during a garbage collection."""
        ...

    def wait(self, *, timeout: float | None = ...) -> Any:
        """Wait for its end. To be awaited in asyncio.

        Raises:
            CallTimeout: If it goes on.
            BaseException: What it failed with.
        """
        ...


class HasPrograms(HasPort, Protocol):
    """A client that can run background programs."""

    @property
    def timeout(self) -> float | None:
        """Seconds that a call may take; None for no limit."""
        ...

    def background(self, program: Any, *, name: str) -> Background:
        """Run a program in the background."""
        ...


def client_deadline(client: HasPrograms, timeout: Timeout) -> float | None:
    """Like `call_deadline`, with the timeout of this client object as DEFAULT.

    Raises:
        UsageError: If `timeout` is not a duration.
    """
    return call_deadline(client.port, client.timeout if isinstance(timeout, Default) else timeout)


class Named:
    """Something that clients share by its name."""

    what: ClassVar[str]
    """What it is, such as "counter"."""

    def __init__(self, client: HasPrograms, name: str | bytes) -> None:
        self._key = encode_name(name, f"a {self.what}")
        self._client = client

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    @property
    def name(self) -> str:
        """The name as text."""
        return as_text(self._key)

    def _deadline(self, timeout: Timeout) -> float | None:
        """The deadline of a call that does not wait for others."""
        return client_deadline(self._client, timeout)


class ForPort(Generic[T]):
    """What a recipe remembers between calls, made anew if its client has another port, and in a forked child.

    The default asyncio client has one port for each running loop. Two processes that took over the same memory would
    tell the server that they are the same caller, and each would take the other's tokens for its own.

    Args:
        client: The client.
        make: Makes it for a port. It must not refer to the recipe: keys that are deleted with the recipe would stay
            until the next garbage collection.
    """

    def __init__(self, client: HasPort, make: Callable[[Port], T]) -> None:
        self._client = client
        self._make = make
        self._made: tuple[Port, int, T] | None = None

    def __call__(self) -> T:
        port, process, made = self._client.port, os.getpid(), self._made
        if made is None or made[0] is not port or made[1] != process:
            made = self._made = (port, process, self._make(port))
        return made[2]


# --- Requests that are repeated
#
# A program that waits for hours must not fail because the server restarts. Only requests that may be carried out twice
# are repeated: reads, and writes with conditions that fail the second time.

ATTEMPT_SECONDS: Final = 5.0
"""Time for one request. If its answer is lost, it cannot be carried out hours later."""

RETRY_PAUSE_SECONDS: Final = 0.1


@dataclass(slots=True)
class Retrier:
    """Repeats requests until they are answered.

    Attributes:
        port: The client.
        deadline: Instant at which to give up; None for never.
        session: Give up as soon as this session is lost.
    """

    port: Port
    deadline: float | None
    session: Session | None = None

    async def repeat(self, request: Callable[..., Awaitable[Any]]) -> Any:
        """Call ``request(deadline=...)`` until it is answered.

        Raises:
            CallTimeout: If the deadline passed. The last request may have been carried out.
            LeaseLost: If the session was lost.
            RequestRefused, HistoryLost, ClosedError.
        """
        while True:
            try:
                return await request(deadline=self.attempt())
            except TRANSIENT as error:
                await self.pause(error)

    async def read(self, request: Get) -> RangeResult:
        """Read a range; see `repeat` for the errors."""
        result: RangeResult = await self.repeat(partial(self.port.range, request))
        return result

    async def txn(self, request: Txn) -> TxnResult:
        """Commit a transaction that may be carried out twice; see `repeat` for the errors.

        Its conditions must fail if it was carried out before. The caller tells this from other reasons by what the
        other branch reads.
        """
        result: TxnResult = await self.repeat(partial(self.port.txn, request))
        return result

    @overload
    async def claim(self, ticket: Ticket, request: Txn) -> TxnResult: ...

    @overload
    async def claim(self, ticket: Ticket, request: Join) -> Joined: ...

    async def claim(self, ticket: Ticket, request: Any) -> Any:
        """Create the key of a ticket, like `txn`; see `repeat` for the errors."""
        return await self.repeat(partial(self.port.claim, ticket, request))

    async def resolve(self, request: Txn) -> tuple[TxnResult, bool]:
        """Like `txn`, and returns whether an earlier attempt may have been carried out.

        Raises:
            OutcomeUnknown: If time or session ended after an attempt that may have been carried out.
            CallTimeout: If the deadline passed, and nothing was carried out.
            LeaseLost: If the session was lost, and nothing was carried out.
            RequestRefused, HistoryLost, ClosedError.
        """
        unknown = False
        while True:
            try:
                return await self.port.txn(request, deadline=self.attempt()), unknown
            except TRANSIENT as error:
                unknown = unknown or not error.outcome_known
                try:
                    await self.pause(error)
                except (CallTimeout, LeaseLost) as end:
                    if unknown:
                        raise OutcomeUnknown("no answer came in time") from end
                    raise

    async def watch(self, targets: Sequence[WatchTarget], from_revision: int, react: Callable[[Event], T]) -> T | None:
        """Call `react` with each event until it returns something true, and return that.

        Returns None if events were compacted. What is watched must then be read again.

        Raises:
            CallTimeout: If the deadline passed.
            LeaseLost: If the session was lost.
            ClosedError: If the client was closed.
        """
        watch = self.port.watch(targets, from_revision=from_revision)
        try:
            while True:
                batch = await watch.next(deadline=self.deadline, session=self.session)
                for event in batch.events:
                    if found := react(event):
                        return found
        except Compacted:
            return None
        finally:
            watch.close()

    def attempt(self) -> float:
        """The deadline for the next request."""
        limit = self.port.now() + ATTEMPT_SECONDS
        return limit if self.deadline is None else min(limit, self.deadline)

    async def pause(self, error: CoordError) -> None:
        """Wait a moment after a failed request.

        Raises:
            CallTimeout: If there is no time for another one; `error` is its cause.
            LeaseLost: If the session was lost.
            ClosedError: If the client was closed.
        """
        until = self.port.now() + RETRY_PAUSE_SECONDS
        if self.deadline is not None and until >= self.deadline:
            raise CallTimeout("the server did not answer in time") from error
        await self.port.sleep(until=until, session=self.session)


OUTAGE_PAUSE_SECONDS: Final = 5.0


def grace_period_end(port: Port, ttl: float) -> float:
    """The instant before which a loop must not acquire anything, because the cluster has lost its data.

    The new store does not know the previous owner, which may take one TTL to notice that.
    """
    return port.history_lost_at + ttl


async def enduring(port: Port, what: str, attempt: Callable[[], Awaitable[T]], *, ttl: float = 0) -> T:
    """Repeat the work of a long-running loop until no `PASSING` error ends it.

    Without this, a job that ran every five minutes ended in all processes when the server was full for a minute.

    Args:
        port: The port to wait on.
        what: Name of the loop in log messages.
        attempt: The work.
        ttl: TTL of what the work acquires; see `grace_period_end`.

    Raises:
        CoordError: Any other error.
    """
    logged: type[CoordError] | None = None
    while True:
        while (until := grace_period_end(port, ttl)) > port.now():
            await port.sleep(until=until)
        began = port.now()
        try:
            return await attempt()
        except PASSING as error:
            if port.now() - began > OUTAGE_PAUSE_SECONDS:
                logged = None  # it worked in between, so this is another outage
            if type(error) is not logged:
                logged = type(error)
                logger.warning("%s was interrupted and will continue as soon as possible: %s", what, error)
        if grace_period_end(port, ttl) <= port.now():
            await port.sleep(until=port.now() + OUTAGE_PAUSE_SECONDS)


LONGEST_BACKOFF: Final = 0.032  # seconds


async def back_off(port: Port, conflicts: int, salt: bytes, session: Session | None = None) -> None:
    """Pause after a transaction that failed because somebody else was faster, from the second time on.

    The pause differs for each caller, so that one of many always succeeds.

    Raises:
        LeaseLost: If the session was lost.
        ClosedError: If the client was closed.
    """
    if conflicts > 1:
        share = zlib.crc32(salt + b"%d" % conflicts) / 2**32
        await port.sleep(until=port.now() + share * min(LONGEST_BACKOFF, 0.001 * 2**conflicts), session=session)


# --- Functions that callers give


SHUTDOWN: Final = (SystemExit, KeyboardInterrupt, asyncio.CancelledError)
"""Exceptions that stop a program from outside, and say nothing about the work that it was doing."""


def ended_itself(error: BaseException) -> bool:
    """Whether `error` ends only the function that raised it, and not the program that calls it again and again.

    `sys.exit()` in a thread ends only that thread. The cancellation of something that the function awaited is not one
    of the caller. Both once ended a periodic job in one process after the other.
    """
    if isinstance(error, asyncio.CancelledError):
        try:
            task = asyncio.current_task()
        except RuntimeError:
            return True  # raised by a loop that has ended, in blocking code
        return task is not None and not task.cancelling()
    if isinstance(error, SystemExit):
        return threading.current_thread() is not threading.main_thread()
    return isinstance(error, Exception)
