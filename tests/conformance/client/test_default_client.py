"""The implicit default client: one per event loop.

A keeper is the thread that renews a client's leases, so counting keepers counts the open clients that have a lease.
"""

import asyncio
import gc
import socket
import threading
from unittest import mock

import pytest

import coord.aio
from coord._system import local_sockets
from coord.recipes._base.ownership.guard import AsyncGuard
from tests.support.servers import ServerProcess
from tests.support.waiting import until


def count_keepers() -> int:
    """Return the number of threads that renew leases. Each open client has at most one."""
    return [thread.name for thread in threading.enumerate()].count("coord-keeper")


@pytest.mark.filterwarnings("error::ResourceWarning")
def test_the_client_of_a_finished_loop_is_closed_by_the_next_loop(
    server: ServerProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: a process that ran one loop per job leaked a thread and a lease with each job."""
    monkeypatch.setenv("COORD_ENDPOINTS", server.endpoint)
    before = count_keepers()

    async def job() -> None:
        async with coord.aio.lock("default/job", timeout=20):
            pass

    for _ in range(4):
        asyncio.run(job())
    until(lambda: count_keepers() == before + 1, "only the last one has a keeper")

    async def last() -> None:
        await coord.aio.default_client().close()

    asyncio.run(last())
    until(lambda: count_keepers() == before, "none is left")


def test_the_next_loop_closes_the_socket_of_a_finished_loop(
    server: ServerProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: it was left to the garbage collector, which sometimes warned about an unclosed socket."""
    monkeypatch.setenv("COORD_ENDPOINTS", server.endpoint)

    async def job() -> tuple[coord.aio.Client, socket.socket]:
        client = coord.aio.default_client()
        with mock.patch.object(local_sockets, "connect", wraps=local_sockets.connect) as connect:
            await client.get("default/job")
        return client, connect.call_args.args[0]

    # The first client stays referenced, so no finalizer can close its socket.
    _first_client, first_socket = asyncio.run(job())
    assert first_socket.fileno() != -1

    second_client, _ = asyncio.run(job())
    asyncio.run(second_client.close())
    assert first_socket.fileno() == -1


def test_a_held_lock_keeps_the_client_of_a_finished_loop_open(
    server: ServerProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next event loop normally closes the default client of a finished one. Here that client still holds a lock,
    which closing it would release. Each `asyncio.run` below is a new loop.
    """
    monkeypatch.setenv("COORD_ENDPOINTS", server.endpoint)

    async def take() -> tuple[coord.aio.Client, AsyncGuard]:
        return coord.aio.default_client(), await coord.aio.lock("default/kept", timeout=20).acquire()

    async def is_locked() -> bool:
        async with coord.aio.default_client() as client:
            return bool((await client.range("default/kept/", prefix=True)).items)

    owner, held = asyncio.run(take())
    assert asyncio.run(is_locked())
    held.check()

    del held
    gc.collect()
    assert asyncio.run(is_locked()), "a lock stays held without a reference to its guard"

    asyncio.run(owner.close())
    until(lambda: not asyncio.run(is_locked()), "closing the client releases the lock")
