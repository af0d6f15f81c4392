"""Waiting in asynchronous tests of the server."""

import asyncio
from collections.abc import Callable


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110 - the conditions have no events
            await asyncio.sleep(0.005)


async def run_loop(times: int = 3) -> None:
    """Let the loop run scheduled callbacks."""
    for _ in range(times):
        await asyncio.sleep(0)
