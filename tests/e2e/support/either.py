"""Lets one coroutine use an asyncio client on an event loop, or a blocking client under `run_blocking`."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Any

import coord
from coord._core.coroutines import run_blocking


def on_loop() -> bool:
    return asyncio._get_running_loop() is not None


def connect(url: str) -> Any:
    return coord.aio.connect(url) if on_loop() else coord.connect(url)


async def done(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


async def sleep(seconds: float) -> None:
    await done((asyncio.sleep if on_loop() else time.sleep)(seconds))


def callback(function: Callable[..., Any]) -> Callable[..., Any]:
    """Convert a coroutine function to the kind that the client expects."""
    return function if on_loop() else lambda *args: run_blocking(function(*args))


class Block:
    """Enters either kind of context manager with ``async with``."""

    def __init__(self, manager: Any) -> None:
        self._manager = manager

    async def __aenter__(self) -> Any:
        return await self._manager.__aenter__() if on_loop() else self._manager.__enter__()

    async def __aexit__(self, *error: object) -> Any:
        return await self._manager.__aexit__(*error) if on_loop() else self._manager.__exit__(*error)
