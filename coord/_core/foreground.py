"""Gives the ``run()`` of a leader or a periodic job time to clean up after SIGTERM.

On SIGTERM, `asyncio.run` cancels all tasks. A `TaskGroup` then cancels its own tasks again, which would interrupt their
``finally`` clauses. ``run()`` therefore works in a subtask, and passes a repeated cancellation on to it only later.
A loss of leadership cancels that subtask directly, so it is never delayed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeVar

from coord._core.signals import is_terminating
from coord._core.subtasks import async_call_in_subtask

R = TypeVar("R")

CLEANUP_SECONDS: Final = 5.0
"""How long a repeated cancellation is postponed. Docker kills a process ten seconds after SIGTERM."""


def call_in_foreground(function: Callable[[], R]) -> R:
    """The blocking counterpart of `async_call_in_foreground`. SIGTERM interrupts blocking code only once."""
    return function()


async def async_call_in_foreground(function: Callable[[], Awaitable[R]]) -> R:
    """Call a function, and postpone all but its first cancellation once SIGTERM has arrived."""
    result: R = await async_call_in_subtask(function, _cancel=_cancel_or_postpone)
    return result


def _cancel_or_postpone(task: asyncio.Task[Any], message: object) -> bool:
    """Like `Task.cancel`, but give a task that is cleaning up after SIGTERM another `CLEANUP_SECONDS`."""
    loop = task.get_loop()

    # `asyncio.run` cancels both the subtask and its caller. The loop is stopped meanwhile, so these count as one.
    is_repeated = task.cancelling() > 0 and loop.is_running()
    if is_repeated and is_terminating():
        loop.call_later(CLEANUP_SECONDS, task.cancel, message)
        return True
    return task.cancel(message)
