"""The short calls of an asyncio client do not wait while the application fills the default executor."""

import asyncio
from pathlib import Path
from unittest.mock import patch

import pytest

import coord
from coord._core.waiting import async_in_own_thread
from coord.testing.server import FaultyServer
from tests.support.executors import full_default_executor
from tests.support.waiting import PATIENCE


async def finishes(task: asyncio.Task[object]) -> None:
    """Wait for a task. A timeout would not do, because a call that waits for a thread resists cancellation."""
    await asyncio.wait([task], timeout=PATIENCE)
    assert task.done()
    task.result()


async def test_a_login_with_a_password_file(tmp_path: Path) -> None:
    password = tmp_path / "password"
    password.write_text("hunter2")

    with FaultyServer(user="app", password="hunter2") as server:
        async with coord.aio.connect(server.url, user="app", password=password, timeout=PATIENCE) as client:
            with full_default_executor():
                await finishes(asyncio.create_task(client.get("key")))


@pytest.mark.parametrize("has_cache_file", [False, True])
async def test_on_change(coord_server: FaultyServer, tmp_path: Path, has_cache_file: bool) -> None:
    """Only the cache file needs a thread."""
    changed = asyncio.Event()
    cache_file = tmp_path / "cache" if has_cache_file else None

    async with coord.aio.connect(coord_server.url, timeout=PATIENCE) as client:
        config = client.config(
            "/app/", on_change=lambda _change: changed.set(), call_on_open=False, cache_file=cache_file
        )
        spy = patch("coord.recipes.config.config.async_in_own_thread", wraps=async_in_own_thread)
        with full_default_executor(), spy as in_own_thread:
            await config.open()
            await client.put("/app/level", "debug")
            await finishes(asyncio.create_task(changed.wait()))

    assert in_own_thread.called == has_cache_file


@pytest.mark.socket_table
async def test_the_registration_and_deregistration_of_a_server(coord_server: FaultyServer) -> None:
    listener = await asyncio.start_server(lambda _reader, _writer: None, "127.0.0.1", 0)
    _host, port = listener.sockets[0].getsockname()

    async def serve(client: coord.aio.Client) -> None:
        async with client.serving("orders", f":{port}", drain=0), client.discover("orders") as view:
            await view.pick(timeout=PATIENCE)

    async with listener, coord.aio.connect(coord_server.url, timeout=PATIENCE) as client:
        with full_default_executor():
            await finishes(asyncio.create_task(serve(client)))

        async with client.discover("orders") as view:
            assert not view.instances
