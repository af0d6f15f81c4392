"""Finds the guard that a ``release()`` or the end of a ``with`` block means, if callers share one recipe object.

Other threads, signal handlers and finalizers can run at any point, so every change to a table is a single dict
operation. A search reads a copy, and only the caller whose `pop` finds a guard gets it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import FrameType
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


class Blocks(dict[T, tuple[FrameType | None, object]]):
    """Maps the guards of open blocks to the generator, if any, and the thread or task that entered them, oldest first.

    A thread does not identify a generator's block: generators take turns in one thread, and move between threads.
    """

    __slots__ = ()

    def take(self, generator: FrameType | None, caller: object) -> T | None:
        """Remove and return the guard of the block that is being left, or None if no block is open."""
        entries = dict(self).items()

        # A generator ends its own block, in whichever thread or task.
        if generator is not None:
            for guard, (entered_in, _) in reversed(entries):
                if entered_in is generator and self.pop(guard, None) is not None:
                    return guard

        # Include the blocks of generators: with an `ExitStack` or explicit calls, only one end may be in a generator.
        for guard, (_, entered_by) in reversed(entries):
            if entered_by == caller and self.pop(guard, None) is not None:
                return guard

        # The block began in another thread. Take the oldest, because the newest may belong to a successor.
        for guard, _ in entries:
            if self.pop(guard, None) is not None:
                return guard
        return None


def calling_generator() -> FrameType | None:
    """Return the frame of the generator that has called ``__enter__`` or ``__exit__``, or None for any other caller.

    The frame's ID would not do: a block can outlast its generator, and the next generator often reuses the ID.
    """
    try:
        frame = sys._getframe(2)
    except ValueError:  # the caller is not Python code, as with `atexit`
        return None
    return frame if frame.f_code.co_flags & _GENERATOR_FLAGS else None
