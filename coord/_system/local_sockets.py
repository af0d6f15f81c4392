"""Sockets addressed by path: Unix sockets, and an emulation for Windows, where Python does not support them.

On Windows the listener binds a loopback port exclusively. It writes the port and two random secrets to a file at the
path, which only its user can read, and locks the file while it listens. A client sends the first secret and expects the
second before it sends anything else. Another user can therefore neither connect nor impersonate the server after taking
over its port: each listener generates new secrets, and reveals the second only in exchange for the first.
"""

from __future__ import annotations

import errno
import os
import socket
import stat
import sys
from pathlib import Path
from typing import Any
lazy import asyncio

from coord._system import files, sockets

type Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]

NATIVE = sys.platform != "win32"
"""Whether these are real Unix sockets, which other libraries can use too."""

if sys.platform == "win32":
    FAMILY: int = 1
    PATH_MAX = 259
else:
    FAMILY: int = socket.AF_UNIX
    PATH_MAX = 107 if sys.platform == "linux" else 103

_MAGIC = b"coord socket 1\n"
_SECRET_BYTES = 32
_PID_BYTES = 4
_HANDSHAKE_SECONDS = 5.0
_LOOPBACK = "127.0.0.1"
_SOCKET_NAME_BYTES = 37  # the room that `temporary_directory` leaves for its own name and that of a socket

own_ports: dict[int, dict[int, int]] = {}
"""For each port that emulates a Unix socket in this process, a map from client port to client PID."""


class LoopbackSocket(socket.socket):
    """A TCP socket whose `bind` and `connect` take a path. Accepted connections must pass `admit`."""

    def __init__(self) -> None:
        self._file: int | None = None  # the descriptor of the locked file, while this socket listens
        self.secrets = (b"", b"")  # the client's and the listener's
        super().__init__(socket.AF_INET, socket.SOCK_STREAM)
        self.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def bind(self, path: Any, /) -> None:
        """Listen on a free port, and publish it together with new secrets in a file at `path`."""
        sockets.prepare_to_listen(self)
        super().bind((_LOOPBACK, 0))
        self.listen()  # listen first: Windows takes half a second to retry a refused connection
        self.secrets = os.urandom(_SECRET_BYTES), os.urandom(_SECRET_BYTES)

        # As with a Unix socket, binding fails if the path exists.
        os.close(files.open_private(path, os.O_CREAT | os.O_EXCL))
        self._file = files.try_lock(path)
        if self._file is None:
            raise OSError(errno.EADDRINUSE, "Address already in use")

        port = self.getsockname()[1]
        own_ports[port] = {}
        files.write_at(self._file, [_MAGIC, *self.secrets, b"%d" % port], 0)

    def connect(self, path: Any, /) -> None:
        """Connect to the listener at `path`, and exchange the secrets."""
        if isinstance(path, tuple):  # from an event loop, on behalf of this module's `connect`
            super().connect(path)
            return

        address, ours, theirs = _look_up(path)
        super().connect(address)
        self.sendall(_greeting(ours))

        received = b""
        while len(received) < _SECRET_BYTES and (part := self.recv(_SECRET_BYTES - len(received))):
            received += part
        _verify(received, theirs)

    def close(self) -> None:
        file, self._file = self._file, None  # taken first, so that a second call does not unlock it again
        if file is not None:
            own_ports.pop(self.getsockname()[1], None)
            files.unlock(file)
        super().close()


def _look_up(path: str) -> tuple[tuple[str, int], bytes, bytes]:
    """Return the listener's address, the client's secret and the listener's secret.

    Raises:
        OSError: If the file is missing or not private, or nothing listens on it.
    """
    with open(files.open_private(path), "rb") as file:
        content = file.read(256)

    if not files.is_private(Path(path)):
        raise PermissionError(errno.EACCES, "The socket file is accessible to other users", path)
    # Windows takes two seconds to refuse a connection, so use the lock to check for a listener.
    if not content.startswith(_MAGIC) or not files.is_locked(path):
        raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")

    content = content.removeprefix(_MAGIC)
    client_secret = content[:_SECRET_BYTES]
    listener_secret = content[_SECRET_BYTES : 2 * _SECRET_BYTES]
    port = int(content[2 * _SECRET_BYTES :])
    return (_LOOPBACK, port), client_secret, listener_secret


def _greeting(secret: bytes) -> bytes:
    return secret + os.getpid().to_bytes(_PID_BYTES)


def _verify(received: bytes, secret: bytes) -> None:
    from hmac import compare_digest

    if not compare_digest(received, secret):
        raise ConnectionRefusedError(errno.ECONNREFUSED, "The peer does not know the socket's secret")


async def _receive(connected: socket.socket, size: int) -> bytes:
    """Read `size` bytes, or fewer if the peer closes the connection."""
    loop = asyncio.get_running_loop()
    received = b""
    while len(received) < size and (part := await loop.sock_recv(connected, size - len(received))):
        received += part
    return received


def new_socket(family: int = FAMILY) -> socket.socket:
    """Return a stream socket of any address family."""
    if sys.platform == "win32" and family == FAMILY:
        return LoopbackSocket()
    else:
        return socket.socket(family, socket.SOCK_STREAM)


async def connect(made: socket.socket, address: Any) -> None:
    """Connect a non-blocking socket from `new_socket`."""
    loop = asyncio.get_running_loop()
    if not isinstance(made, LoopbackSocket):
        await loop.sock_connect(made, address)
        return

    address, ours, theirs = _look_up(address)
    await loop.sock_connect(made, address)
    await loop.sock_sendall(made, _greeting(ours))
    _verify(await _receive(made, _SECRET_BYTES), theirs)


def needs_admission(listening: socket.socket) -> bool:
    """Whether accepted connections must be authenticated with `admit`."""
    return isinstance(listening, LoopbackSocket)


async def admit(listening: socket.socket, accepted: socket.socket) -> None:
    """Authenticate a connection accepted on an emulated Unix socket. For any other socket, do nothing.

    Raises:
        OSError: If the client is not authorized.
    """
    if not isinstance(listening, LoopbackSocket):
        return

    theirs, ours = listening.secrets
    accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    async with asyncio.timeout(_HANDSHAKE_SECONDS):
        _verify(await _receive(accepted, _SECRET_BYTES), theirs)

        # Record the client's PID for `peer_pid`.
        pid = int.from_bytes(await _receive(accepted, _PID_BYTES))
        clients = own_ports.get(accepted.getsockname()[1], {})
        client_port = accepted.getpeername()[1]
        clients[client_port] = pid

        await asyncio.get_running_loop().sock_sendall(accepted, ours)


async def open_connection(path: str, **tls: Any) -> Streams:
    """Like `asyncio.open_unix_connection`."""
    if sys.platform == "win32":
        made = new_socket()
        try:
            await connect(made, path)
        except BaseException:
            made.close()
            raise
        return await asyncio.open_connection(sock=made, **tls)
    else:
        return await asyncio.open_unix_connection(path, **tls)


def is_socket_file(path: str) -> bool:
    """Whether a socket was bound to this path.

    Raises:
        FileNotFoundError: If there is no such file.
    """
    status = os.stat(path)
    if sys.platform == "win32":
        if not stat.S_ISREG(status.st_mode):
            return False
        with open(files.open_private(path), "rb") as file:
            return _MAGIC.startswith(file.read(len(_MAGIC)))  # the file is empty if its listener died while binding
    else:
        return stat.S_ISSOCK(status.st_mode)


def temporary_directory(prefix: str) -> str:
    """Create a private directory whose path is short enough for the sockets in it."""
    import tempfile

    parent = tempfile.gettempdir()
    if NATIVE and len(os.fsencode(parent)) > PATH_MAX - _SOCKET_NAME_BYTES:  # happens with some build tools
        parent = "/tmp"
    return tempfile.mkdtemp(prefix=prefix, dir=parent)


def bind_unnamed() -> tuple[socket.socket, str]:
    """Bind a socket that needs no file, and return it with its gRPC target. Any local process can connect."""
    if sys.platform == "linux":
        name = f"coord-{os.urandom(8).hex()}"
        bound = new_socket()
        bound.bind(f"\0{name}")
        return bound, f"unix-abstract:{name}"
    else:
        bound = socket.socket()
        sockets.prepare_to_listen(bound)
        bound.bind((_LOOPBACK, 0))
        return bound, f"{_LOOPBACK}:{bound.getsockname()[1]}"


def send_datagram(address: str, message: bytes) -> None:
    """Send a message to a Unix datagram socket. A leading ``@`` means Linux's abstract namespace."""
    if sys.platform == "win32":
        raise OSError(errno.EAFNOSUPPORT, "Windows has no Unix datagram sockets")
    else:
        if address.startswith("@"):
            address = "\0" + address[1:]
        with socket.socket(FAMILY, socket.SOCK_DGRAM) as sender:
            sender.sendto(message, address)
