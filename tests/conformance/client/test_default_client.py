"""The implicit default client: one per event loop."""

from __future__ import annotations

import asyncio
import gc
import threading

import pytest

import coord.aio
from coord.recipes._base.ownership.guard import AsyncGuard
from tests.support.servers import ServerProcess
from tests.support.waiting import until


def keepers() -> int:
    return [thread.name for thread in threading.enumerate()].count("coord-keeper")


@pytest.mark.filterwarnings("error::ResourceWarning")
def test_what_a_loop_leaves_behind_goes_with_the_next(server: ServerProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: a process that ran one loop per job leaked a thread and a lease with each job."""
    monkeypatch.setenv("COORD_ENDPOINTS", server.endpoint)
    before = keepers()

    async def job() -> None:
        async with coord.aio.lock("default/job", timeout=20):
            pass

    for _ in range(4):
        asyncio.run(job())
    until(lambda: keepers() == before + 1, "only the last one has a keeper")

    async def last() -> None:
        await coord.aio.default_client().close()

    asyncio.run(last())
    until(lambda: keepers() == before, "none is left")


def test_a_guard_keeps_what_its_loop_leaves_behind(server: ServerProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COORD_ENDPOINTS", server.endpoint)

    async def take() -> tuple[coord.aio.Client, AsyncGuard]:
        return coord.aio.default_client(), await coord.aio.lock("default/kept", timeout=20).acquire()

    async def look() -> bool:
        async with coord.aio.default_client() as client:
            return bool((await client.range("default/kept/", prefix=True)).items)

    owner, held = asyncio.run(take())
    assert asyncio.run(look())
    held.check()
    del held
    gc.collect()
    assert asyncio.run(look()), "a lock stays held without a reference to its guard"
    asyncio.run(owner.close())
    until(lambda: not asyncio.run(look()), "closing the client releases the lock")
