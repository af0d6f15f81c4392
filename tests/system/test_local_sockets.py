"""The Windows substitute for Unix sockets rejects other users. It is plain TCP, so these tests run everywhere.

The server (`listening`) writes its port and two secrets of 32 bytes to a private file at `path`, and locks the file
while it listens. A client sends the first secret, and sends its request only after it has received the second.
`connect` is the client's side of this. `admit` accepts one connection, performs the server's side, and asserts that the
client's process ID has arrived.
"""

import asyncio
import os
import socket
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from coord._system import event_loops, files, local_sockets
from coord._system.local_sockets import LoopbackSocket
from coord._system.peers import peer_pid


@pytest.fixture
def path(tmp_path: Path) -> str:
    return str(tmp_path / "s")


@pytest.fixture
def listening(path: str) -> Iterator[LoopbackSocket]:
    with LoopbackSocket() as listening:
        listening.bind(path)
        yield listening


def connect(path: str, flavor: str) -> None:
    with LoopbackSocket() as client:
        if flavor == "blocking":
            client.connect(path)
        else:
            client.setblocking(False)
            asyncio.run(local_sockets.connect(client, path))
        client.send(b"request")


def admit(listening: socket.socket) -> None:
    with listening.accept()[0] as accepted:
        accepted.setblocking(False)
        event_loops.run(local_sockets.admit(listening, accepted))
        assert peer_pid(accepted) == os.getpid()


@pytest.mark.parametrize("flavor", ["blocking", "asyncio"])
def test_a_client_that_can_read_the_file_is_admitted(listening, path, flavor):
    with ThreadPoolExecutor() as threads:
        admitted = threads.submit(admit, listening)
        connect(path, flavor)
        admitted.result()


@pytest.mark.parametrize("sent", [b"", b"x" * 31, b"x" * 32])
def test_a_client_without_the_secret_gets_nothing(listening, sent):
    """A stranger connects to the port directly, and sends no secret, a short one or a wrong one."""
    with socket.create_connection(listening.getsockname()) as stranger:
        stranger.sendall(sent)
        stranger.shutdown(socket.SHUT_WR)
        with pytest.raises(ConnectionRefusedError):
            admit(listening)
        assert stranger.recv(64) == b""


@pytest.mark.parametrize("flavor", ["blocking", "asyncio"])
def test_a_server_without_the_secret_gets_no_request(listening, path, flavor):
    """The test accepts the connection itself, as an impostor on that port would.

    The client must hang up without a request.
    """
    with ThreadPoolExecutor() as threads:
        connected = threads.submit(connect, path, flavor)

        with listening.accept()[0] as impostor:
            # The impostor lacks the second secret, and answers with the first.
            client_secret = impostor.recv(64)[:32]
            impostor.sendall(client_secret)
            assert impostor.recv(64) == b""

        with pytest.raises(ConnectionRefusedError, match="secret"):
            connected.result()


def test_the_port_of_a_server_that_has_gone_is_not_contacted(listening, path):
    """The server is gone, but its file remains, and another program has taken its port.

    The file is no longer locked, so the client is refused immediately. If it contacted the port, it would time out
    instead.
    """
    address = listening.getsockname()
    listening.close()
    with socket.create_server(address), LoopbackSocket() as client:
        client.settimeout(1)
        with pytest.raises(ConnectionRefusedError):
            client.connect(path)


def test_a_file_that_other_users_can_access_is_not_trusted(listening, path, tmp_path):
    """A copy of the socket's file has the right port and secrets, but everyone can read and write it."""
    assert files.is_private(Path(path))

    if sys.platform == "win32":
        shared = Path(os.environ["PUBLIC"]) / f"coord-test-{os.getpid()}"
    else:
        shared = tmp_path / "shared"
    shared.write_bytes(Path(path).read_bytes())
    shared.chmod(0o666)

    try:
        with pytest.raises(PermissionError):
            connect(str(shared), "blocking")
    finally:
        shared.unlink()
