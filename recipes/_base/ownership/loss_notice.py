"""Tells an asyncio block of its loss exactly as often as it must.

A notice is a cancellation, or an error that the block's own call of its guard has raised. There are three rules:

1. Only one notice is in progress at a time, because a second one would interrupt the cleanup.
2. Once the block has discarded a notice, it is cancelled again. It may have swallowed the notice, or caught an error
   that a failing cleanup has raised in its place.
3. A block that has stored a cancellation, or the error that replaced it, cannot be told from one whose tasks are
   cleaning up. So no notice counts for longer than `RECANCEL_SECONDS`.
"""

from __future__ import annotations

import math
import weakref
from typing import Any, Final
lazy import asyncio

from coord._core import cancellation
from coord.recipes._base.ownership.hold import call_weakly

CHECK_SECONDS: Final = 0.25
"""How often to check whether the block has discarded its notice."""

RECANCEL_SECONDS: Final = 60.0
"""How long a notice counts as in progress. It is long, because the next cancellation also interrupts a cleanup."""


class LossNotice:
    """The notices for one block. They end when the guard drops this object, or the task ends.

    Attributes:
        is_due: Whether the block has been told to stop, with `insist`.
        has_cancelled: Whether the task has one cancellation more than before, which the block's end must take back.
    """

    def __init__(self, task: asyncio.Task[Any], reason: str) -> None:
        self.is_due = False
        self.has_cancelled = False
        self._task = task
        self._loop = task.get_loop()
        self._reason = reason
        self._error: weakref.ref[BaseException] | None = None
        self._overdue_at = -math.inf

    def raised(self, error: BaseException) -> None:
        """Record that the block's own call is about to raise `error`."""
        if self._error is None:
            self._error = weakref.ref(error)
            self._overdue_at = self._loop.time() + RECANCEL_SECONDS

    def insist(self) -> None:
        """Make sure that a notice is in progress, from now until the block ends."""
        self.is_due = True
        self._check()

    def _check(self) -> None:
        if not self._task.done():
            self._notify()
            self._loop.call_later(CHECK_SECONDS, call_weakly, weakref.ref(self), LossNotice._check)

    def _notify(self) -> None:
        """Cancel the block, unless a notice is in progress."""
        if self._is_in_progress():
            return

        self._overdue_at = self._loop.time() + RECANCEL_SECONDS
        if cancellation.cancel(self._task, self._reason) and self.has_cancelled:
            self._task.uncancel()  # the block's end takes back only one
        self.has_cancelled = True

    def _is_in_progress(self) -> bool:
        if self._loop.time() >= self._overdue_at:
            return False
        if self._error is not None and self._error() is not None and cancellation.errors_in_hand(self._task):
            return True
        return self.has_cancelled and cancellation.is_unwinding(self._task)
