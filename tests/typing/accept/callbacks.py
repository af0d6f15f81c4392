# pyright: strict
"""An election's callbacks take no arguments, and may return anything."""

import asyncio
import threading
from typing import assert_type

import coord
from coord.types import AsyncBackground, BlockingBackground


def lead(working: threading.Event) -> None:
    with coord.election("cron").start(on_elected=working.set, on_ended=working.clear, value="a") as handle:
        assert_type(handle, BlockingBackground)
        handle.wait()


async def lead_in_asyncio(working: asyncio.Event) -> None:
    async def stop() -> None:
        working.clear()

    async with coord.aio.election("cron").start(on_elected=working.set, on_ended=stop) as handle:
        assert_type(handle, AsyncBackground)
        await handle.wait()
