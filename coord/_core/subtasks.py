"""Runs the user function of an endless loop in its own task, so that the loop always notices a cancellation.

A function may swallow a cancellation, or replace it by an error during its cleanup. `Task.cancelling` reveals that, but
only in a task that runs no user code: before Python 3.13, a `TaskGroup` whose child fails leaves the count raised.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any, Final

from coord._core.callables import async_call, call

logger = logging.getLogger("coord.background")

_parents: Final[dict[asyncio.Task[Any] | None, asyncio.Task[Any]]] = {}


def calling_task() -> asyncio.Task[Any] | None:
    """Return the current task or, if it is a subtask, the task that waits for it."""
    task = asyncio.current_task()
    return _parents.get(task, task)


def call_in_subtask(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call the function directly: a stopped thread gets `ClosedError` in every later wait."""
    return call(function, *args, **kwargs)


async def async_call_in_subtask(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Like `async_call`, but raise `CancelledError` after a cancellation, however the function has reacted to it."""

    async def outcome() -> tuple[object, BaseException | None]:
        try:
            return await async_call(function, *args, **kwargs), None
        except BaseException as error:  # noqa: BLE001 - a SystemExit that left this task would stop the event loop
            return None, error

    parent = asyncio.current_task()
    assert parent is not None
    earlier = parent.cancelling()
    subtask = asyncio.create_task(outcome(), name=parent.get_name())
    _parents[subtask] = parent
    try:
        result, error = await subtask
    finally:
        del _parents[subtask]
    if parent.cancelling() > earlier and (error is None or isinstance(error, Exception)):
        if error is not None:
            logger.error("%r failed after it was cancelled", function, exc_info=error)
        raise asyncio.CancelledError
    if error is not None:
        raise error
    return result
