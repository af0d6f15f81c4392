"""The part of a backend that waits: for a time, a condition, an event of a watch, or the keeper."""

from __future__ import annotations

import itertools
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from coord._backend.inbox import Inbox
from coord._backend.keeper import Keeper
from coord._backend.renewal import Session
from coord._core import clock
from coord._core.logs import SafeLogger, log_fields
from coord._core.shortage import SHORTAGE_PAUSE_SECONDS, is_shortage
from coord._core.waiting import Listen, Post
from coord._core.watch_spec import WatchSpec
from coord.errors import (
    CallTimeout,
    CoordError,
)

logger = SafeLogger("coord.background")

CLEANUP_SECONDS: Final = 1.0
"""How long a caller spends on its own cleanup before the keeper takes over."""


class Hub(Protocol):
    """The watches of a client, which share one stream."""

    def add(self, spec: WatchSpec, inbox: Inbox) -> int:
        """Start a watcher and return its token."""
        ...

    def drop(self, tokens: Sequence[int]) -> None:
        """Cancel watchers. Safe to call from a finalizer."""
        ...

    def consumed(self, token: int, size: int) -> None:
        """Record that the reader consumed a batch of this weight."""
        ...

    def lag(self) -> float:
        """Seconds since the server last responded."""
        ...

    def last_error(self) -> CoordError | None:
        """The reason the stream is not open, or None if it is."""
        ...


class HasKeeper(Protocol):
    """Provides a client's keeper."""

    @property
    def keeper(self) -> Keeper:
        """The keeper. Its thread starts on first use."""
        ...


class Waits(ABC):
    """The base of `Backend`, whose module describes when a wait ends."""

    _hub: Hub
    _keeper: HasKeeper

    @property
    def keeper(self) -> Keeper:
        """The keeper of the client's sessions, tickets and declared keys."""
        return self._keeper.keeper

    now = staticmethod(clock.now)  # a method would add a call
    """Return the time in seconds on the lease clock: `coord._core.clock.now`, or a virtual clock."""

    def check(self, session: Session | None) -> None:
        """Raise if a wait must end.

        Raises:
            LeaseLost: If `session` was lost.
            ClosedError: If the client was closed, or the background task that uses this backend was stopped.
        """
        if session is not None:
            session.check()

    async def sleep(self, *, until: float, session: Session | None = None) -> None:
        """Wait until `until`.

        Raises:
            LeaseLost: If `session` was lost.
            ClosedError: If the client was closed.
        """
        await self._wait(_nothing, _never, until=until, session=session)

    async def wait_for(
        self,
        condition: Callable[[], bool],
        listen: Listen,
        *,
        until: float | None = None,
        session: Session | None = None,
    ) -> bool:
        """Wait for a condition in this process, whose changes `listen` reports. Return False if `until` passes first.

        Raises:
            LeaseLost: If `session` was lost.
            ClosedError: If the client was closed.
        """
        return bool(await self._wait(lambda: condition() or None, listen, until=until, session=session))

    async def _outlast_shortage(
        self, start: Callable[[], None], deadline: float | None, session: Session | None = None
    ) -> None:
        """Call `start` until it no longer lacks a thread or a descriptor. Raise `CallTimeout` at the deadline."""
        until = math.inf if deadline is None else deadline
        for attempt in itertools.count():
            try:
                start()
                return
            except (OSError, RuntimeError) as error:
                if not is_shortage(error):
                    raise
                if self.now() >= until:
                    raise CallTimeout(f"timed out waiting for a thread or a file descriptor: {error}") from error
                if not attempt:
                    extra = log_fields(event="shortage")
                    logger.warning("waiting for a thread or a file descriptor: %s", error, extra=extra)

            await self.sleep(until=min(until, self.now() + SHORTAGE_PAUSE_SECONDS), session=session)

    @abstractmethod
    async def _wait[T](
        self, attempt: Callable[[], T | None], listen: Listen, *, until: float | None, session: Session | None = None
    ) -> T | None:
        """Wait until `attempt` returns a value. Return None if `until` passes first.

        `listen` registers a callback that is called whenever another attempt is worthwhile.

        Raises:
            LeaseLost: If `session` was lost.
            ClosedError: If the client was closed.
        """

    async def _yield(self) -> float:
        """Let the other tasks of the event loop run, if there is one. Return when a reader should do so again."""
        return math.inf

    def _resume_hub(self) -> None:
        """Start the watch stream, if a shortage has prevented that."""


def _nothing() -> None:
    return None


def _never(_post: Post) -> Callable[[], None]:
    """A `Listen` for a wait that no event ends."""
    return _nothing


def timed_out(text: str, last_error: CoordError | None) -> CallTimeout:
    """Return the error for a timed-out wait, including the cause if the server was unreachable."""
    error = CallTimeout(text if last_error is None else f"{text}: {last_error}")
    error.__cause__ = last_error
    return error
