"""Runs the same code on both APIs. Calls are always awaited; blocking ones have already returned by then."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack
from typing import Any, TypeVar

import coord
from coord._core.coroutines import run_blocking

T = TypeVar("T")

FACES = ("blocking", "asyncio")


class Stage:
    """The blocking API. Entered contexts are exited at the end, in reverse order."""

    def __init__(self, client: Any) -> None:
        self.client = client
        self._stack = ExitStack()

    async def do(self, call: Any) -> Any:
        return call

    async def enter(self, manager: Any) -> Any:
        return self._stack.enter_context(manager)

    async def leave(self) -> None:
        self._stack.close()

    def iter(self, iterable: Any) -> Any:
        return iter(iterable)

    async def next(self, iterable: Any) -> Any:
        return next(iterable)

    async def pause(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 - the blocking api

    def function(self, *_: Any) -> None:
        """Wrap a function for a recipe to run."""


class AsyncStage(Stage):
    """The asyncio equivalent."""

    def __init__(self, client: Any) -> None:
        super().__init__(client)
        self._leaving = AsyncExitStack()

    async def do(self, call: Any) -> Any:
        return await call if inspect.isawaitable(call) else call

    async def enter(self, manager: Any) -> Any:
        return await self._leaving.enter_async_context(manager)

    async def leave(self) -> None:
        await self._leaving.aclose()

    def iter(self, iterable: Any) -> Any:
        return aiter(iterable)

    async def next(self, iterable: Any) -> Any:
        return await anext(iterable)

    async def pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def function(self, *_: Any) -> None:  # type: ignore[override]  # the other api's
        """Wrap a function for a recipe to run."""


def play(
    api: str,
    endpoint: str,
    namespace: str,
    role: Callable[[Any], Awaitable[T]],
    stages: tuple[Callable[[Any], Stage], Callable[[Any], AsyncStage]] = (Stage, AsyncStage),
) -> T:
    """Run a role on one API with its own client. `stages` create the stage for each API from a client."""
    blocking, on_loop = stages
    if api == "blocking":
        with coord.connect(endpoint, namespace=namespace, timeout=20) as client:
            return run_blocking(_whole(blocking(client), role))

    async def run() -> T:
        async with coord.aio.connect(endpoint, namespace=namespace, timeout=20) as client:
            return await _whole(on_loop(client), role)

    return asyncio.run(run())


async def _whole(stage: Stage, role: Callable[[Any], Awaitable[T]]) -> T:
    try:
        return await role(stage)
    finally:
        await stage.leave()
