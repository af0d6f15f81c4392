"""The process at the other end of a TCP connection is found in psutil's socket table, on macOS and Windows."""

import os
import socket
import sys
from types import SimpleNamespace

import psutil
import pytest

from coord._system.peers import peer_pid

pytestmark = pytest.mark.skipif(sys.platform == "linux", reason="Linux does not use psutil for this")


@pytest.mark.parametrize(
    ("listed_host", "is_peer"),
    [
        ("127.0.0.1", True),
        ("::ffff:127.0.0.1", True),
        ("::127.0.0.1", True),
        ("127.0.0.2", False),
        ("::127.0.0.2", False),
        ("::1", False),
        ("64:ff9b::127.0.0.1", False),
    ],
)
def test_the_host_must_match_in_any_spelling(monkeypatch: pytest.MonkeyPatch, listed_host: str, is_peer: bool) -> None:
    """The peer is at 127.0.0.1. The table lists a socket of this process with the peer's ports, but at `listed_host`.

    If the ports sufficed, a stranger could get into the TLS tunnel by using gRPC's port number with another address.
    """
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        accepted, (_, peer_port) = server.accept()

        table = [
            SimpleNamespace(laddr=server.getsockname(), raddr=(), pid=os.getpid()),
            SimpleNamespace(laddr=(listed_host, peer_port), raddr=server.getsockname(), pid=os.getpid()),
        ]
        monkeypatch.setattr(psutil, "net_connections", lambda *_: table)
        monkeypatch.setattr(psutil.Process, "net_connections", lambda *_: table)

        with accepted:
            assert peer_pid(accepted) == (os.getpid() if is_peer else 0)
