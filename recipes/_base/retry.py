"""Retries of requests and of long-running loops.

A call that waits for hours must not fail because the server restarts. Only idempotent requests are retried: reads, and
writes whose conditions fail the second time.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeVar, overload

from coord._core.backend import Backend, Session, Ticket, WatchTarget
from coord._core.error_groups import RECOVERABLE, TRANSIENT
from coord._core.model import Joined, RangeResult, TxnResult, WatchEvent
from coord._core.ops import Join
from coord.errors import CallTimeout, Compacted, CoordError, LeaseLost, OutcomeUnknown
from coord.ops import Get, Txn

logger = logging.getLogger("coord.background")
T = TypeVar("T")

ATTEMPT_SECONDS: Final = 5.0
"""Time for one request. If its answer is lost, it cannot be carried out hours later."""

RETRY_PAUSE_SECONDS: Final = 0.1


@dataclass(slots=True)
class Retrier:
    """Repeats requests until they are answered.

    Attributes:
        backend: The client.
        deadline: Instant at which to give up; None for never.
        session: Give up as soon as this session is lost.
    """

    backend: Backend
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
        result: RangeResult = await self.repeat(partial(self.backend.range, request))
        return result

    async def txn(self, request: Txn) -> TxnResult:
        """Commit a transaction that may be carried out twice; see `repeat` for the errors.

        Its conditions must fail if it was carried out before. The caller tells this from other reasons by what the
        other branch reads.
        """
        result: TxnResult = await self.repeat(partial(self.backend.txn, request))
        return result

    @overload
    async def claim(self, ticket: Ticket, request: Txn) -> TxnResult: ...

    @overload
    async def claim(self, ticket: Ticket, request: Join) -> Joined: ...

    async def claim(self, ticket: Ticket, request: Any) -> Any:
        """Create the key of a ticket, like `txn`; see `repeat` for the errors."""
        return await self.repeat(partial(self.backend.claim, ticket, request))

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
                return await self.backend.txn(request, deadline=self.attempt()), unknown
            except TRANSIENT as error:
                unknown = unknown or not error.outcome_known
                try:
                    await self.pause(error)
                except (CallTimeout, LeaseLost) as end:
                    if unknown:
                        raise OutcomeUnknown("no answer came in time") from end
                    raise

    async def watch(
        self, targets: Sequence[WatchTarget], from_revision: int, react: Callable[[WatchEvent], T]
    ) -> T | None:
        """Call `react` with each event until it returns something true, and return that.

        Returns None if events were compacted. What is watched must then be read again.

        Raises:
            CallTimeout: If the deadline passed.
            LeaseLost: If the session was lost.
            ClosedError: If the client was closed.
        """
        watch = self.backend.watch(targets, from_revision=from_revision)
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
        limit = self.backend.now() + ATTEMPT_SECONDS
        return limit if self.deadline is None else min(limit, self.deadline)

    async def pause(self, error: CoordError) -> None:
        """Wait a moment after a failed request.

        Raises:
            CallTimeout: If there is no time for another one; `error` is its cause.
            LeaseLost: If the session was lost.
            ClosedError: If the client was closed.
        """
        until = self.backend.now() + RETRY_PAUSE_SECONDS
        if self.deadline is not None and until >= self.deadline:
            raise CallTimeout("the server did not answer in time") from error
        await self.backend.sleep(until=until, session=self.session)


OUTAGE_PAUSE_SECONDS: Final = 5.0


def grace_period_end(backend: Backend, ttl: float) -> float:
    """The instant before which a loop must not acquire anything, because the cluster has lost its data.

    The new store does not know the previous owner, which may take one TTL to notice that.
    """
    return backend.history_lost_at + ttl


async def retry_forever(backend: Backend, what: str, attempt: Callable[[], Awaitable[T]], *, ttl: float = 0) -> T:
    """Repeat the work of a long-running loop until no `RECOVERABLE` error ends it.

    Without this, a job that ran every five minutes ended in all processes when the server was full for a minute.

    Args:
        backend: The backend to wait on.
        what: Name of the loop in log messages.
        attempt: The work.
        ttl: TTL of what the work acquires; see `grace_period_end`.

    Raises:
        CoordError: Any other error.
    """
    logged: type[CoordError] | None = None
    while True:
        while (until := grace_period_end(backend, ttl)) > backend.now():
            await backend.sleep(until=until)
        began = backend.now()
        try:
            return await attempt()
        except RECOVERABLE as error:
            if backend.now() - began > OUTAGE_PAUSE_SECONDS:
                logged = None  # it worked in between, so this is another outage
            if type(error) is not logged:
                logged = type(error)
                logger.warning("%s was interrupted and will continue as soon as possible: %s", what, error)
        if grace_period_end(backend, ttl) <= backend.now():
            await backend.sleep(until=backend.now() + OUTAGE_PAUSE_SECONDS)


LONGEST_BACKOFF: Final = 0.032  # seconds


async def back_off(backend: Backend, conflicts: int, salt: bytes, session: Session | None = None) -> None:
    """Pause after a transaction that failed because somebody else was faster, from the second time on.

    The pause differs for each caller, so that one of many always succeeds.

    Raises:
        LeaseLost: If the session was lost.
        ClosedError: If the client was closed.
    """
    if conflicts > 1:
        share = zlib.crc32(salt + b"%d" % conflicts) / 2**32
        await backend.sleep(until=backend.now() + share * min(LONGEST_BACKOFF, 0.001 * 2**conflicts), session=session)
