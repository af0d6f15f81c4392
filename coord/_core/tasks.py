"""Starts coord's tasks on the application's event loop.

With `asyncio.eager_task_factory`, a task takes its first step inside `create_task`, before its creator has recorded it.
A lock that it took in that step would get the wrong owner, and a handler that stopped its worker would wait for itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


def start_task(coroutine: Coroutine[Any, Any, T], *, name: str | None = None) -> asyncio.Task[T]:
    """Like `asyncio.create_task`, but the coroutine never begins before this call has returned."""
    if asyncio.get_running_loop().get_task_factory() is None:
        return asyncio.create_task(coroutine, name=name)

    # The factory is still used, because tracing libraries install their own.
    created = False

    async def run_once_created() -> T:
        if not created:
            await asyncio.sleep(0)
        return await coroutine

    task = asyncio.create_task(run_once_created(), name=name)
    created = True

    # If the task is cancelled before it begins, Python would warn that the coroutine was never awaited.
    task.add_done_callback(lambda _: coroutine.close())
    return task
