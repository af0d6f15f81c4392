"""Control of the event loop in asyncio tests."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any


def run(program: Coroutine[Any, Any, Any]) -> Any:
    async def bounded() -> Any:
        async with asyncio.timeout(10):
            return await program

    return asyncio.run(bounded())


async def turns(count: int = 5) -> None:
    """Let the loop run its scheduled callbacks."""
    for _ in range(count):
        await asyncio.sleep(0)
