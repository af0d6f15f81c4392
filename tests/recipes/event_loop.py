"""Control of the event loop in asyncio tests."""

import asyncio


async def turns(count: int = 5) -> None:
    """Let the loop run its scheduled callbacks."""
    for _ in range(count):
        await asyncio.sleep(0)
