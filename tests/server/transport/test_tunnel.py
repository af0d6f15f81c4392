"""Only the member's own process can use the TLS tunnel. Each system has its own way to identify that process.

Connections to an https peer go through a local socket, where the tunnel adds TLS with the member's certificate.
`target` stands for the peer. The tests use the server's event loop, because the tunnel cannot run on Windows' default.
"""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from coord._system import event_loops
from coord.server.config.security import Security
from coord.server.peers.dialer import Dialer
from coord.server.transport.certificates import Certificates
from coord.server.transport.listeners import readable
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.socket_table


@pytest.fixture
def target() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        listening.setblocking(False)
        yield listening


def channel_to(target: socket.socket) -> Any:
    return Dialer(Certificates(Security())).open(f"https://127.0.0.1:{target.getsockname()[1]}")


def test_this_process_can_use_the_tunnel(target: socket.socket) -> None:
    """Except on Linux, grpcio connects over TCP from an IPv6 socket, whose address each system spells differently."""

    async def connect() -> None:
        async with channel_to(target) as channel, asyncio.timeout(PATIENCE):
            channel.get_state(try_to_connect=True)
            await readable(target)

            relayed, _ = target.accept()
            relayed.close()

    event_loops.run(connect())


def test_another_process_cannot_use_the_tunnel(target: socket.socket) -> None:
    """Another process that connects to the tunnel's socket must be disconnected, or it could act as the member."""
    # This program connects to the tunnel, and exits when the connection is closed. Only Linux uses a Unix socket.
    stranger = "import socket; s = socket.socket({family:d}); s.connect({address!r}); s.recv(1)"

    async def connect() -> None:
        async with channel_to(target) as channel:
            program = stranger.format(family=channel._listening.family, address=channel._listening.getsockname())
            await asyncio.to_thread(subprocess.run, [sys.executable, "-c", program], check=True, timeout=PATIENCE)

    event_loops.run(connect())

    # The tunnel has not connected to its target for the other process.
    with pytest.raises(BlockingIOError):
        target.accept()
