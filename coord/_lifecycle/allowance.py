"""How long the jobs of an asyncio worker, or the run of a periodic job, may go on after a stop."""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import Final, Protocol
lazy import asyncio

from coord._core.waiting import OneShotEvent
from coord._lifecycle.work import Work, running


class Guard(Protocol):
    """An asyncio guard, whose block may enclose work."""

    def _has_block(self) -> bool:
        """Return whether a task is inside the block."""
        ...

    def _has_lost_block(self) -> bool:
        """Return whether a loss has cancelled the block, and that is still running."""
        ...


type Guards = tuple[weakref.ref[Guard], ...]

_enclosing: Final = ContextVar[Guards]("coord_guards", default=())


def enclose(guard: Guard) -> None:
    """Record that the current task, and those that it starts, are inside the block of `guard`."""
    _enclosing.set(tuple(map(weakref.ref, [*_open(_enclosing.get()), guard])))


def enclosing_guards() -> Guards:
    """Return the guards in whose blocks the current task is running, or was started."""
    return _enclosing.get()


def _open(references: Guards) -> list[Guard]:
    return [guard for reference in references if (guard := reference()) is not None and guard._has_block()]


def notice_loss() -> None:
    """End the allowances inside a block that a loss has just cancelled."""
    for work in list(running):
        if isinstance(work, Allowance) and work._loop is asyncio.get_running_loop():
            work._end_if_lost()


class Allowance(Work):
    """The time that work gets to finish. It begins with a stop or with SIGTERM, whichever comes first.

    Attributes:
        over: Fires once that time is up, on a second SIGTERM, or when a guard around the work is lost.
        ends_at: When that time is up, on the event loop's clock. It is infinite until the time has begun.
    """

    def __init__(self, seconds: float) -> None:
        self.over = OneShotEvent()
        self.ends_at = math.inf
        self._seconds = seconds
        self._guards = _enclosing.get()
        self._loop = asyncio.get_running_loop()
        running[self] = None

    @property
    def _has_begun(self) -> bool:
        return self.ends_at != math.inf

    def begin(self) -> None:
        """Start the time, unless it has started."""
        if not self._has_begun:
            self.ends_at = self._loop.time() + self._seconds
            self._loop.call_at(self.ends_at, self.end)
        self._end_if_lost()

    def end(self) -> None:
        """Fire `over`, unless it has fired."""
        if not self.over.fired:
            self.over.fire()

    def is_inside_lost_block(self) -> bool:
        """Return whether a loss has cancelled a block around the work."""
        return any(guard._has_lost_block() for guard in _open(self._guards))

    def _end_if_lost(self) -> None:
        if self._has_begun and self.is_inside_lost_block():
            self.end()

    def _terminate(self) -> None:
        self._call_soon(self.begin)

    def _hurry(self) -> None:
        self._call_soon(self.end)

    def _call_soon(self, function: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # the loop was closed
            self._loop.call_soon_threadsafe(function)
