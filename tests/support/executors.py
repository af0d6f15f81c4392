"""Keeps the default executor of the running event loop busy, as the application's own calls can."""

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager


@contextmanager
def full_default_executor() -> Iterator[None]:
    """Make all calls in the default executor wait until the end of the block."""
    block_ended = threading.Event()
    executor = ThreadPoolExecutor(1)
    executor.submit(block_ended.wait)
    asyncio.get_running_loop().set_default_executor(executor)
    try:
        yield
    finally:
        block_ended.set()
