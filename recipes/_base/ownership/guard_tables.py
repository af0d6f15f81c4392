"""Finds the guard that a ``release()`` or the end of a ``with`` block means, if callers share one recipe object.

Other threads, signal handlers and finalizers can run at any point, so every change to a table is a single dict
operation. A search reads a copy, and only the caller whose `pop` finds a guard gets it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import CodeType
from typing import Final, NamedTuple, TypeVar

T = TypeVar("T")

_TAKEN: Final = object()  # marks a missing entry of `Guards`, whose values can be None


class Guards(dict[T, object]):
    """Maps guards to the threads or tasks that acquired them, oldest first."""

    __slots__ = ("__weakref__",)

    def take(self, caller: object, otherwise: Callable[[object], bool]) -> T | None:
        """Remove and return the caller's newest guard.

        If it has none, take the newest guard whose acquirer `otherwise` accepts, or else return None.
        """
        entries = dict(self).items()

        for guard, acquirer in reversed(entries):
            if acquirer == caller and self.pop(guard, _TAKEN) is not _TAKEN:
                return guard

        for guard, acquirer in reversed(entries):
            if otherwise(acquirer) and self.pop(guard, _TAKEN) is not _TAKEN:
                return guard
        return None


class CallSite(NamedTuple):
    """The place from which ``__enter__`` or ``__exit__`` was called."""

    frame_id: int  # the frame itself would keep the variables of an abandoned generator alive, and with them its lock
    code: CodeType  # another function's frame may reuse the ID
    line: int
    instruction: int


def call_site() -> CallSite | None:
    """Return the call site of the calling method, or None if it was not called from Python code, as with `atexit`."""
    try:
        frame = sys._getframe(2)
    except ValueError:
        return None
    return CallSite(id(frame), frame.f_code, frame.f_lineno, frame.f_lasti)


def _is_one_statement(start: CallSite | None, end: CallSite | None) -> bool:
    """Return whether two calls are the ends of one ``with`` statement, which Python attributes to the same line."""
    if start is None or end is None:
        return False

    is_same_frame = start.frame_id == end.frame_id and start.code is end.code

    # An executor or a tracing proxy also makes both calls on one line, but with the same instruction.
    ends_later = end.instruction > start.instruction
    return is_same_frame and start.line == end.line and ends_later


class Blocks(dict[T, tuple[CallSite | None, object]]):
    """Maps the guards of open blocks to the call site and the thread or task that entered them, oldest first.

    A thread alone does not identify a block: generators take turns in one thread, and move between threads.
    """

    __slots__ = ()

    def take(self, site: CallSite | None, caller: object) -> T | None:
        """Remove and return the guard of the block that is being left, or None if no block is open."""
        entries = dict(self).items()

        # A ``with`` statement ends its own block, in whichever thread or task.
        for guard, (entered_at, _) in reversed(entries):
            if _is_one_statement(entered_at, site) and self.pop(guard, None) is not None:
                return guard

        # With an `ExitStack` or explicit calls, the two ends have only their thread or task in common.
        for guard, (_, entered_by) in reversed(entries):
            if entered_by == caller and self.pop(guard, None) is not None:
                return guard

        # The block began in another thread. Take the oldest, because the newest may belong to a successor.
        for guard, _ in entries:
            if self.pop(guard, None) is not None:
                return guard
        return None
