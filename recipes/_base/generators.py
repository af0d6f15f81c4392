"""Finds the task that runs a block inside an async generator.

Each step of an async generator runs in whichever task requests the next item. With ``create_task(anext(items))``, or
``wait_for`` before Python 3.12, that is a new task every time, so the task that entered a block may already have
finished.
"""

from __future__ import annotations

import gc
import sys
from types import AsyncGeneratorType, CoroutineType, FrameType
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    import asyncio

_CO_ASYNC_GENERATOR: Final = 0x200  # from inspect, which is slow to import


def enclosing_generator(task: asyncio.Task[Any] | None) -> FrameType | None:
    """Return the frame of the innermost async generator on the stack of the running `task`.

    Generators behind `asynccontextmanager` do not count: the block that they guard is in their caller.
    """
    if task is None:
        return None
    root = getattr(task.get_coro(), "cr_frame", None)
    frame = sys._getframe()
    while frame is not root and (caller := frame.f_back) is not None:
        if frame.f_code.co_flags & _CO_ASYNC_GENERATOR and caller.f_code.co_name != "__aenter__":
            return frame
        frame = caller
    return None


def is_advancing(task: asyncio.Task[Any], generator: FrameType) -> bool:
    """Return whether `task` is suspended inside the generator with this frame."""
    awaited: object = task.get_coro()
    while awaited is not None:
        if isinstance(awaited, CoroutineType):
            awaited = awaited.cr_await
        elif isinstance(awaited, AsyncGeneratorType):
            if awaited.ag_frame is generator:
                return True
            awaited = awaited.ag_await
        elif type(awaited).__name__ in ("async_generator_asend", "anext_awaitable"):
            awaited = next(iter(gc.get_referents(awaited)), None)  # no attribute exposes what they wrap
        else:
            break
    return False
