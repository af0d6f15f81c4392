"""The cache of reads in a mounted console, which runs on the application's event loop."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from coord.console.cache import ReadCache


async def test_a_read_that_finishes_inside_create_task_is_repeated() -> None:
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)

    cache = ReadCache()
    read = AsyncMock(side_effect=[OSError("unreachable"), "found"])

    with pytest.raises(OSError, match="unreachable"):
        await cache.get("name", read)
    assert await cache.get("name", read) == "found"
