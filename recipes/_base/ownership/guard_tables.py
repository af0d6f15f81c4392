"""Finds the guard that a ``release()`` or the end of a ``with`` block means, if callers share one recipe object.

Other threads, signal handlers and finalizers can run at any point, so every change to a table is a single dict
operation. A search reads a copy, and only the caller whose `pop` finds a guard gets it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import CodeType
from typing import Final, TypeAlias, TypeVar

T = TypeVar("T")

CallSite: TypeAlias = tuple[CodeType, int, object]
"""A function, a line in it, and the generator, thread or task that runs it."""

_TAKEN: Final = object()  # marks a missing entry of `Guards`
_GENERATOR_FLAGS: Final = 0x20 | 0x200  # CO_GENERATOR and CO_ASYNC_GENERATOR of `inspect`, which is slow to import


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


class Blocks(dict[T, tuple[CallSite | None, object]]):
    """Maps the guards of open blocks to the call site and the thread or task that entered them, oldest first."""

    __slots__ = ()

    def take(self, site: CallSite | None, caller: object) -> T | None:
        """Remove and return the guard of the block that is being left, or None if no block is open."""
        entries = dict(self).items()

        # Python attributes both calls of a ``with`` statement to the same line, however the block ends.
        for guard, (entered_at, _) in reversed(entries):
            if site is not None and entered_at == site and self.pop(guard, None) is not None:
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


def call_site(caller: object) -> CallSite | None:
    """Return where `caller`, the current thread or task, has called ``__enter__`` or ``__exit__``."""
    try:
        frame = sys._getframe(2)
    except ValueError:  # the call is not from Python code, as with `atexit`
        return None

    # Generators take turns in one thread, and move between threads, so only the frame identifies one. A reference to
    # the frame would keep the variables of an abandoned generator alive, and with them its lock.
    code = frame.f_code
    runner = id(frame) if code.co_flags & _GENERATOR_FLAGS else caller
    return code, frame.f_lineno, runner
