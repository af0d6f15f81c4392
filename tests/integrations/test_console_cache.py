"""The cache of reads in a mounted console, which runs on the application's event loop."""

import asyncio
import sys
from unittest.mock import AsyncMock

import pytest

from coord.console.cache import ReadCache


async def test_a_read_that_finishes_inside_create_task_is_repeated() -> None:
    if sys.version_info >= (3, 12):
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    else:
        pytest.skip("eager tasks need Python 3.12")

    cache = ReadCache()
    read = AsyncMock(side_effect=[OSError("unreachable"), "found"])

    with pytest.raises(OSError, match="unreachable"):
        await cache.get("name", read)
    assert await cache.get("name", read) == "found"
