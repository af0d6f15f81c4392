"""The TLS tunnel admits only the member's own process, and can be closed at any moment.

Connections to an https peer go through a local socket, where the tunnel adds TLS with the member's certificate.
`target` stands for the peer. The tests use the server's event loops, because the tunnel cannot run on Windows' default.
"""

import asyncio
import gc
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from coord._system import event_loops
from coord.server.config.security import Security
from coord.server.peers.dialer import Dialer
from coord.server.transport.certificates import Certificates
from coord.server.transport.listeners import readable
from tests.support.waiting import PATIENCE

pytestmark = [
    pytest.mark.socket_table,
    pytest.mark.parametrize("prefer_uvloop", [False, True], ids=["asyncio", "uvloop"]),
]


@pytest.fixture
def target() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        listening.setblocking(False)
        yield listening


def channel_to(target: socket.socket) -> Any:
    return Dialer(Certificates(Security())).open(f"https://127.0.0.1:{target.getsockname()[1]}")


def test_this_process_can_use_the_tunnel(target: socket.socket, prefer_uvloop: bool) -> None:
    """Except on Linux, grpcio connects over TCP from an IPv6 socket, whose address each system spells differently."""

    async def connect() -> None:
        async with channel_to(target) as channel, asyncio.timeout(PATIENCE):
            channel.get_state(try_to_connect=True)
            await readable(target)

            relayed, _ = target.accept()
            relayed.close()

    event_loops.run(connect(), prefer_uvloop=prefer_uvloop)


def test_another_process_cannot_use_the_tunnel(target: socket.socket, prefer_uvloop: bool) -> None:
    """Another process that connects to the tunnel's socket must be disconnected, or it could act as the member."""
    # This program connects to the tunnel, and exits when the connection is closed. Only Linux uses a Unix socket.
    stranger = "import socket; s = socket.socket({family:d}); s.connect({address!r}); s.recv(1)"

    async def connect() -> None:
        async with channel_to(target) as channel:
            program = stranger.format(family=channel._listening.family, address=channel._listening.getsockname())
            await asyncio.to_thread(subprocess.run, [sys.executable, "-c", program], check=True, timeout=PATIENCE)

    event_loops.run(connect(), prefer_uvloop=prefer_uvloop)

    # The tunnel has not connected to its target for the other process.
    with pytest.raises(BlockingIOError):
        target.accept()


@pytest.mark.parametrize("iterations", range(8))
def test_closing_the_tunnel_closes_no_descriptor_twice(
    target: socket.socket, prefer_uvloop: bool, iterations: int
) -> None:
    """The tunnel is closed some iterations of the loop after a connection has arrived.

    A closed descriptor that stayed in a socket object would be closed again when that object is collected.
    """

    async def close_while_accepting() -> Any:
        async with channel_to(target) as channel:
            await asyncio.sleep(0)  # the tunnel starts to wait for connections

            with socket.socket(channel._listening.family) as connection:  # stands for grpcio
                connection.connect(channel._listening.getsockname())
                for _ in range(iterations):
                    await asyncio.sleep(0)

                # The end of the loop cancels every task, including any that the tunnel has shielded.
                for task in asyncio.all_tasks() - {asyncio.current_task()}:
                    task.cancel()
        return channel

    # The channel keeps its socket objects from being collected until other sockets have reused their numbers.
    channel = event_loops.run(close_while_accepting(), prefer_uvloop=prefer_uvloop)
    with ExitStack() as stack:
        others = [stack.enter_context(socket.socket()) for _ in range(40)]
        del channel
        gc.collect()

        for other in others:
            assert other.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE) == socket.SOCK_STREAM  # raises if it was closed
