"""Finds out whether a task is still unwinding after a cancellation, or has discarded it.

A cancellation carries a message. A cleanup in a ``finally`` clause keeps the exception alive, and so does any error
that replaces it on its way out. Once the task has caught them and gone on, the message is freed.

`asyncio.gather` and task groups may drop the message, and raise a new cancellation or a group of their tasks' errors.
A task that is handling one of those is unwinding too.
"""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator
from types import AsyncGeneratorType, CoroutineType
from typing import Any, Final
lazy import asyncio

from coord._core.subtasks import outermost, with_subtasks


class _Message(str):
    """The message of a cancellation. Unlike a plain string, it can have a weak reference."""

    cancellations = 0


_messages: Final[weakref.WeakKeyDictionary[asyncio.Task[Any], weakref.ref[_Message]]] = weakref.WeakKeyDictionary()


def cancel(task: asyncio.Task[Any], reason: str) -> bool:
    """Like `Task.cancel`, for use with `is_unwinding`."""
    # Cancellations that arrive together raise one exception, so they must share its message.
    message = _message_of(task) or _Message(reason)
    message.cancellations += 1
    _messages[outermost(task) or task] = weakref.ref(message)
    return task.cancel(message)


def is_unwinding(task: asyncio.Task[Any]) -> bool:
    """Return whether the task is still dealing with the latest `cancel`. It must have run since that call."""
    _free_delivered_message(task)
    if _message_of(task) is not None:
        return True

    return any(isinstance(error, asyncio.CancelledError | BaseExceptionGroup) for error in errors_in_hand(task))


def errors_in_hand(task: asyncio.Task[Any]) -> list[BaseException]:
    """Return the exceptions that a suspended task and its subtasks are handling, as in a ``finally`` clause."""
    return [error for runner in with_subtasks(task) for error in _handled_by(runner)]


def _handled_by(task: asyncio.Task[Any]) -> Iterator[BaseException]:
    """Yield what `sys.exception` would return in each coroutine that a suspended task is waiting for."""
    link: Any = task
    seen: set[int] = set()  # an awaitable of the application's may refer to the task that waits for it
    while link is not None and id(link) not in seen:
        seen.add(id(link))
        if isinstance(link, asyncio.Task):
            link = link.get_coro()
        elif isinstance(link, CoroutineType | AsyncGeneratorType):
            # No attribute has that exception, but CPython lists it last, after the variables and what is awaited.
            if isinstance(last := gc.get_referents(link)[-1], BaseException):
                yield last
            link = link.cr_await if isinstance(link, CoroutineType) else link.ag_await
        else:  # ``await`` wraps a task, a coroutine or a generator in an iterator
            wrapped = gc.get_referents(link)
            awaited = (asyncio.Task, CoroutineType, AsyncGeneratorType)
            link = next((inner for inner in wrapped if isinstance(inner, awaited)), None)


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
