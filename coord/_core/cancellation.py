"""Finds out whether a task is still unwinding after a cancellation, or has discarded it.

A cancellation carries a message. A cleanup in a ``finally`` clause keeps the exception alive, and so does any error
that replaces it on its way out. Once the task has caught them and gone on, the message is freed.
"""

from __future__ import annotations

import asyncio
import weakref
from typing import Any, Final

from coord._core.subtasks import outermost, with_subtasks


class _Message(str):
    """The message of a cancellation. Unlike a plain string, it can have a weak reference."""

    cancellations = 0


_messages: Final = weakref.WeakKeyDictionary[asyncio.Task[Any], weakref.ref[_Message]]()


def cancel(task: asyncio.Task[Any], reason: str) -> bool:
    """Like `Task.cancel`, for use with `is_unwinding`."""
    # Cancellations that arrive together raise one exception, so they must share its message.
    message = _message_of(task) or _Message(reason)
    message.cancellations += 1
    _messages[outermost(task) or task] = weakref.ref(message)
    return task.cancel(message)


def is_unwinding(task: asyncio.Task[Any]) -> bool:
    """Return whether the exception of the latest `cancel` still exists. The task must have run since that call."""
    _free_delivered_message(task)
    return _message_of(task) is not None


def _message_of(task: asyncio.Task[Any]) -> _Message | None:
    reference = _messages.get(outermost(task) or task)
    return None if reference is None else reference()


def _free_delivered_message(task: asyncio.Task[Any]) -> None:
    """Take the message from a task that was ready to run when it was cancelled. asyncio would keep it there for good.

    After a cancellation by other code, the task may be unwinding with that one's message, so ours stays.
    """
    if message := _message_of(task):
        for runner in with_subtasks(task):
            if runner.cancelling() == message.cancellations and getattr(runner, "_cancel_message", None) is message:
                runner._cancel_message = None  # type: ignore[attr-defined]
