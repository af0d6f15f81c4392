"""Methods that asyncio code may call without ``await``.

`asyncio.Event.set` and `asyncio.Queue.task_done` are not coroutines, but their counterparts here send a request. They
start it as a task and return that task. Awaiting it is optional; asyncio logs an error that is never retrieved.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeVar

T = TypeVar("T")

_running: Final[set[asyncio.Future[Any]]] = set()  # the event loop keeps only weak references to tasks


def start_call(call: Callable[[], T]) -> T:
    """Run `call`. This is the blocking counterpart of `async_start_call`."""
    return call()


def async_start_call(call: Callable[[], Awaitable[T]]) -> asyncio.Future[T]:
    """Start `call` as a task."""
    task = asyncio.ensure_future(call(), loop=asyncio.get_running_loop())
    _running.add(task)
    task.add_done_callback(_running.discard)
    return task


class OrderedCalls:
    """The blocking counterpart of `AsyncOrderedCalls`. Blocking calls are already ordered."""

    start = staticmethod(start_call)

    def flush(self) -> None:
        """Do nothing."""


class AsyncOrderedCalls:
    """Runs calls in the background, one at a time, in the order in which they were started."""

    def __init__(self) -> None:
        self._last: dict[asyncio.AbstractEventLoop, asyncio.Future[Any]] = {}

    def start(self, call: Callable[[], Awaitable[T]]) -> Awaitable[T]:
        """Schedule `call` to run after the earlier ones."""
        loop = asyncio.get_running_loop()
        previous = self._last.get(loop)

        async def run() -> T:
            if previous is not None:
                await asyncio.wait([previous])
            return await call()

        task = self._last[loop] = async_start_call(run)
        task.add_done_callback(lambda _: self._last.get(loop) is task and self._last.pop(loop))
        return task

    async def flush(self) -> None:
        """Wait for the calls that have been started."""
        if (last := self._last.get(asyncio.get_running_loop())) is not None:
            await asyncio.wait([last])
