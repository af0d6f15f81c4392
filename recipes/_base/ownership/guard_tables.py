"""Finds the guard that a ``release()`` or the end of a ``with`` block means, if callers share one recipe object.

``__exit__`` cannot know its block: Python passes it nothing of what ``__enter__`` returned. The thread or task does not
identify the block either, because generators and stacks end in any order, and move between threads. So this module, and
no other, looks at the calling frames, through any wrappers that forward both calls:

* A ``with`` statement makes both calls from one line of one frame, with different instructions.
* An `ExitStack` is given a callback that does nothing, and is recognized by it, even after ``pop_all()``. Its ID could
  be reused, and a weak reference is cleared before the garbage collector closes a generator that has the stack.
* Nothing identifies an explicit call. It ends the newest block of its generator, or else of its thread or task.

Only the frames of generators are kept. Any other would keep the variables of all its callers alive.

Other threads, signal handlers and finalizers can run at any point, so every change to a table is a single dict
operation. A search reads a copy, and only the caller whose `pop` finds a guard gets it.

A context manager class counts as a wrapper only if its ``__enter__`` and ``__exit__`` are undecorated, and call those
of the recipe directly.

A Ctrl-C just as a block ends can skip ``__exit__``, as with any context manager that is written in Python. If the
program continues, the lock then stays held until its object is garbage-collected.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from types import FrameType
from typing import Any, Final, NamedTuple

_TAKEN: Final = sentinel("_TAKEN")  # marks a missing entry of `Guards`, whose values can be None
_GENERATOR_FLAGS: Final = 0x20 | 0x200  # CO_GENERATOR and CO_ASYNC_GENERATOR of `inspect`, which is slow to import
_RESUMABLE_FLAGS: Final = _GENERATOR_FLAGS | 0x80  # and CO_COROUTINE

_FORWARDING_METHODS: Final = frozenset(
    {"__enter__", "__exit__", "__aenter__", "__aexit__", "enter_context", "enter_async_context"}
)


class Guards[T](dict[T, object]):
    """Maps guards to the threads or tasks that acquired them, oldest first."""

    __slots__ = ("__weakref__",)

    def take(self, caller: object) -> T | None:
        """Remove and return the caller's newest guard, or None if it has none."""
        for guard, acquirer in reversed(dict(self).items()):
            if acquirer == caller and self.pop(guard, _TAKEN) is not _TAKEN:
                return guard
        return None


class Statement(NamedTuple):
    """A line of a running function. The frame's ID alone would not do, because later frames reuse it."""

    frame_id: int
    code_id: int  # hashing the code itself is slow
    line: int
    caller: object  # None in a generator or coroutine, which another thread or task may resume


@dataclass(slots=True)
class CallSite:
    """Where ``__enter__`` or ``__exit__`` is called.

    Attributes:
        caller: The thread or task.
        statements: The calling statement, and those that call it if it is in a wrapper. Each has its instruction.
        generator: The frame of the direct caller, if that is a generator.
        stack_mark: The entry that was added to the callbacks of the `ExitStack` that enters the block, if one does.
    """

    caller: object
    statements: dict[Statement, int]
    generator: FrameType | None = None
    stack_mark: object = None


class Blocks[T](dict[T, CallSite]):
    """Maps the guards of open blocks to where they were entered, oldest first."""

    __slots__ = ()

    def take(self, caller: object) -> T | None:
        """Remove and return the guard of the block that is being left, or None. ``__exit__`` must call it directly."""
        blocks = dict(self)

        if len(blocks) > 1:
            site, stack = _inspect_call(caller)
            for guard in _matches(blocks, site, stack):
                if self.pop(guard, None) is not None:
                    return guard

        # The block is the only one, or began in another thread. Take the oldest: the newest may belong to a successor.
        for guard in blocks:
            if self.pop(guard, None) is not None:
                return guard
        return None


def entering_block(caller: object) -> CallSite:
    """Identify the block that is being entered. ``__enter__`` must call it directly."""
    site, stack = _inspect_call(caller)
    if stack is not None:
        stack.callback(_do_nothing)
        site.stack_mark = stack._exit_callbacks[-1]
    return site


def is_inside(statements: dict[Statement, int]) -> bool:
    """Return whether the current call comes from the block that these statements of a `CallSite` have entered."""
    entries = {(entry.frame_id, entry.code_id): instruction for entry, instruction in statements.items()}

    frame: FrameType | None = sys._getframe()
    while frame is not None:
        # A frame at the same instruction is making another explicit call, and may only have reused the ID.
        entered_at = entries.get((id(frame), id(frame.f_code)))
        if entered_at is not None and entered_at != frame.f_lasti:
            return True
        frame = frame.f_back
    return False


def _matches[T](blocks: dict[T, CallSite], leaving: CallSite, stack: Any) -> Iterator[T]:
    """Yield the guards that an exit may mean, best match first."""
    newest_first = list(reversed(blocks.items()))

    # One instruction that makes both calls, as in a thread pool or a decorator, is not a ``with`` statement.
    for statement, instruction in leaving.statements.items():
        for guard, entered in newest_first:
            if statement in entered.statements and entered.statements[statement] != instruction:
                yield guard

    if stack is not None:
        callback_ids = set(map(id, stack._exit_callbacks))
        for guard, entered in newest_first:
            if id(entered.stack_mark) in callback_ids:
                yield guard

    if leaving.generator is not None:
        for guard, entered in newest_first:
            if entered.generator is leaving.generator:
                yield guard

    # Lost guards are not preferred, or one hung thread would keep its successors from releasing theirs.
    for guard, entered in newest_first:
        if entered.caller == leaving.caller:
            yield guard


def _inspect_call(caller: object) -> tuple[CallSite, Any]:
    """Return where ``__enter__`` or ``__exit__`` is called, and the `ExitStack` that calls it, or None."""
    site = CallSite(caller, {})
    try:
        frame = sys._getframe(3)
    except ValueError:  # the caller is not Python code, as with `atexit`
        return site, None

    if frame.f_code.co_flags & _GENERATOR_FLAGS:
        site.generator = frame  # not its ID, because an explicit block can outlast its generator

    while True:
        code = frame.f_code
        is_forwarding = code.co_name in _FORWARDING_METHODS
        if is_forwarding and frame.f_globals is vars(contextlib):
            return site, _stack_of(frame)

        fixed_caller = None if code.co_flags & _RESUMABLE_FLAGS else caller
        statement = Statement(id(frame), id(code), frame.f_lineno, fixed_caller)
        site.statements[statement] = frame.f_lasti

        if not is_forwarding or frame.f_back is None:
            return site, None
        frame = frame.f_back


def _stack_of(frame: FrameType) -> Any:
    """Return the stack whose method runs in `frame`. Without contextlib's private attribute, it counts as explicit."""
    stack = frame.f_locals.get("self")
    return stack if hasattr(stack, "_exit_callbacks") else None


def _do_nothing() -> None:
    pass
