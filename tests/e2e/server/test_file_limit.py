"""Idle connections cannot take the file descriptors that a server needs for its storage and its peers."""

import resource
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from urllib.parse import urlsplit

import pytest

import coord
from tests.support.servers import ServerProcess, running_cluster
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.process, pytest.mark.linux]

LIMIT = 128


@contextmanager
def flooded(server: ServerProcess, url: str) -> Iterator[None]:
    """Lower the server's limit, and hold more idle connections to one of its ports than it can accept."""
    resource.prlimit(server.pid, resource.RLIMIT_NOFILE, (LIMIT, LIMIT))
    address = ("127.0.0.1", urlsplit(url).port or 0)

    with ExitStack() as connections:
        for _ in range(LIMIT + 20):
            connections.enter_context(socket.create_connection(address, PATIENCE))
        until(lambda: "Too many open files" in server.log(), "the server refuses connections")
        yield


@pytest.mark.parametrize("port", ["client", "peer"])
async def test_a_flooded_member_can_still_open_files(port: str) -> None:
    """A defragmentation needs new files. The asyncio client sends it on the connection that it already has."""
    with running_cluster("bundled", 2) as (member, _):
        async with coord.aio.connect(member.endpoint, timeout=PATIENCE) as client:
            await client.put("key", "value")
            with flooded(member, member.endpoint if port == "client" else member.peer_url):
                await client.maintenance.defragment(member.endpoint)


def test_idle_clients_do_not_lock_out_a_restarted_peer() -> None:
    with running_cluster("bundled", 2) as (member, peer):
        peer.kill()
        with flooded(member, member.endpoint):
            peer.start()
            with coord.connect(peer.endpoint, timeout=PATIENCE) as client:
                assert client.get("key") is None  # a linearizable read needs both members


def test_an_embedded_server_reserves_no_descriptors(monkeypatch: pytest.MonkeyPatch) -> None:
    """The application has 100 descriptors left, which is less than half of its limit."""
    with ExitStack() as files:
        highest = max(files.enter_context(socket.socket()).fileno() for _ in range(200))
        monkeypatch.setattr("coord.server.transport.listeners.file_limit", lambda: highest + 100)

        with coord.connect("memory://", timeout=PATIENCE) as client:
            assert client.get("key") is None
