"""The server's choice of an event loop."""

import asyncio
import sys

from coord._system import event_loops


async def library_of_the_loop() -> str:
    return type(asyncio.get_running_loop()).__module__.partition(".")[0]


def test_uvloop_is_used_where_it_is_installed() -> None:
    expected = "asyncio" if sys.platform == "win32" else "uvloop"
    assert event_loops.run(library_of_the_loop(), prefer_uvloop=True) == expected
