"""Classifies the exceptions of user functions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from coord._core.subtasks import async_call_in_subtask, ended_itself


async def async_try_call(callback: Callable[..., Any] | None, /, *args: Any, **kwargs: Any) -> BaseException | None:
    """Call a user callback, if any, and return the exception that it raised. Shutdown exceptions propagate."""
    if callback is None:
        return None

    try:
        await async_call_in_subtask(callback, *args, **kwargs)
    except BaseException as error:
        if not ended_itself(error):
            raise
        return error
    return None
