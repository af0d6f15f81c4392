"""Classifies the exceptions of user functions."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Any, Final

from coord._core.callables import async_call

SHUTDOWN: Final = (SystemExit, KeyboardInterrupt, asyncio.CancelledError)
"""Exceptions that signal a shutdown rather than a failure of the work in progress."""


def ended_itself(error: BaseException) -> bool:
    """Return whether `error` should fail only one call of a user function rather than the loop that calls it.

    This includes `sys.exit()` in a background thread and the cancellation of something that the function awaited.
    """
    if isinstance(error, asyncio.CancelledError):
        try:
            task = asyncio.current_task()
        except RuntimeError:
            return True  # raised in blocking code by an event loop that has stopped
        return task is not None and not task.cancelling()
    if isinstance(error, SystemExit):
        return threading.current_thread() is not threading.main_thread()
    return isinstance(error, Exception)


async def async_try_call(callback: Callable[..., Any] | None, /, *args: Any, **kwargs: Any) -> BaseException | None:
    """Call a user callback, if any, and return the exception that it raised. Shutdown exceptions propagate."""
    try:
        if callback is not None:
            await async_call(callback, *args, **kwargs)
    except BaseException as error:
        if not ended_itself(error):
            raise
        return error
    return None
