"""Methods that asyncio code may call without ``await``.

`asyncio.Event.set` and `asyncio.Queue.task_done` are not coroutines, but their counterparts here send a request. They
start the request as a task and return that task. Awaiting it is optional; asyncio logs any exception that is never
retrieved. Closing the client waits for these tasks.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeVar

from coord._core.backend import Backend

logger = logging.getLogger("coord.background")
T = TypeVar("T")

STALL_SECONDS: Final = 2.0
"""How long a closing client waits for the next call to finish."""

_running: Final[dict[asyncio.Future[Any], Backend]] = {}  # the event loop keeps only weak references to tasks


def start_call(_backend: Backend, call: Callable[[], T]) -> T:
    """Run `call`. This is the blocking counterpart of `async_start_call`."""
    return call()


def async_start_call(backend: Backend, call: Callable[[], Awaitable[T]]) -> asyncio.Future[T]:
    """Start `call` as a task."""
    task = asyncio.ensure_future(call(), loop=asyncio.get_running_loop())
    _running[task] = backend
    task.add_done_callback(_forget)
    return task


def _forget(task: asyncio.Future[Any]) -> None:
    del _running[task]
    if task.cancelled():
        logger.warning("a background call was cancelled and may not have been applied; await it or close the client")


def finish_calls(_backend: Backend) -> None:
    """Do nothing: blocking calls are never pending."""


async def async_finish_calls(backend: Backend) -> None:
    """Wait for the calls that were started with this backend, for as long as they make progress."""
    loop = asyncio.get_running_loop()
    done = pending = {task for task, owner in _running.copy().items() if owner is backend and task.get_loop() is loop}
    while done and pending and backend.healthy:
        done, pending = await asyncio.wait(pending, timeout=STALL_SECONDS)


class OrderedCalls:
    """The blocking counterpart of `AsyncOrderedCalls`. Blocking calls are already ordered."""

    start = staticmethod(start_call)

    def flush(self) -> None:
        """Do nothing."""


class AsyncOrderedCalls:
    """Runs calls in the background, one at a time, in the order in which they were started."""

    def __init__(self) -> None:
        self._last: dict[asyncio.AbstractEventLoop, asyncio.Future[Any]] = {}

    def start(self, backend: Backend, call: Callable[[], Awaitable[T]]) -> Awaitable[T]:
        """Schedule `call` to run after the earlier ones."""
        loop = asyncio.get_running_loop()
        previous = self._last.get(loop)

        async def run() -> T:
            if previous is not None:
                await asyncio.wait([previous])
            return await call()

        task = self._last[loop] = async_start_call(backend, run)
        task.add_done_callback(lambda _: self._last.get(loop) is task and self._last.pop(loop))
        return task

    async def flush(self) -> None:
        """Wait for the calls that have been started."""
        if (last := self._last.get(asyncio.get_running_loop())) is not None:
            await asyncio.wait([last])
