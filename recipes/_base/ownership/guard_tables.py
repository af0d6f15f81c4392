"""Finds the guard that a ``release()`` or the end of a ``with`` block means, if callers share one recipe object.

Other threads, signal handlers and finalizers can run at any point, so every change to a table is a single dict
operation. A search reads a copy, and only the caller whose `pop` finds a guard gets it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Final, TypeVar

T = TypeVar("T")

_TAKEN: Final = object()  # marks a missing entry of `Guards`, whose values can be None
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


class Blocks(dict[T, tuple[int | None, object]]):
    """Maps the guards of open blocks to the generator, if any, and the thread or task that entered them, oldest first.

    A thread does not identify a generator's block: generators take turns in one thread, and move between threads.
    """

    __slots__ = ()

    def take(self, generator: int | None, caller: object) -> T | None:
        """Remove and return the guard of the block that is being left, or None if no block is open."""
        entries = dict(self).items()

        # A ``with`` statement ends in the generator in which it began, or outside of one in the same thread or task.
        for guard, (entered_in, entered_by) in reversed(entries):
            is_same_block = entered_in == generator and (generator is not None or entered_by == caller)
            if is_same_block and self.pop(guard, None) is not None:
                return guard

        # With an `ExitStack` or explicit calls, only one end of the block may be in a generator.
        for guard, (_, entered_by) in reversed(entries):
            if entered_by == caller and self.pop(guard, None) is not None:
                return guard

        # It may also have begun in another thread. Take the oldest then, because the newest may belong to a successor.
        for guard, _ in entries:
            if self.pop(guard, None) is not None:
                return guard
        return None


def calling_generator() -> int | None:
    """Identify the generator that has called ``__enter__`` or ``__exit__``. Return None for any other caller.

    The result is the ID of its frame. A reference to the frame would keep the variables of an abandoned generator
    alive, and with them its lock.
    """
    try:
        frame = sys._getframe(2)
    except ValueError:  # the caller is not Python code, as with `atexit`
        return None
    return id(frame) if frame.f_code.co_flags & _GENERATOR_FLAGS else None
