"""Sockets whose address is a path: Unix sockets, and their equivalent on Windows, where Python has none.

On Windows the listener binds a loopback port exclusively. It writes the port and two random secrets to a file at the
path, which only its user can read, and locks the file while it listens. A client sends the first secret and expects the
second before it sends anything else. So another user can neither connect, nor pose as the server after taking over its
port: the secrets are new for each listener, and the second is revealed only in exchange for the first.
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import stat
import sys
from pathlib import Path
from typing import Any

from coord._system import files, sockets

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]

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

own_ports: dict[int, dict[int, int]] = {}
"""The ports that stand in for Unix sockets of this process, each with its clients' process IDs by their ports."""


class LoopbackSocket(socket.socket):
    """A TCP socket whose `bind` and `connect` take a path. Accepted connections must pass `admit`."""

    def __init__(self) -> None:
        self._file: int | None = None
        self.secrets = (b"", b"")
        super().__init__(socket.AF_INET, socket.SOCK_STREAM)
        self.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def bind(self, path: Any, /) -> None:
        sockets.prepare_to_listen(self)
        super().bind((_LOOPBACK, 0))
        self.listen()  # a connection that comes earlier would take Windows half a second to retry
        self.secrets = os.urandom(_SECRET_BYTES), os.urandom(_SECRET_BYTES)
        os.close(files.open_private(path, os.O_CREAT | os.O_EXCL))
        self._file = files.try_lock(path)
        if self._file is None:
            raise OSError(errno.EADDRINUSE, "Address already in use")
        port = self.getsockname()[1]
        own_ports[port] = {}
        files.write_at(self._file, [_MAGIC, *self.secrets, b"%d" % port], 0)

    def connect(self, path: Any, /) -> None:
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
        file, self._file = self._file, None
        if file is not None:
            own_ports.pop(self.getsockname()[1], None)
            files.unlock(file)
        super().close()


def _look_up(path: str) -> tuple[tuple[str, int], bytes, bytes]:
    """Return the listener's address, the client's secret and the listener's secret."""
    with open(files.open_private(path), "rb") as file:
        content = file.read(256)
    if not files.is_private(Path(path)):
        raise PermissionError(errno.EACCES, "The socket file is accessible to other users", path)
    # Windows takes two seconds to refuse a connection, so the lock tells whether anything listens.
    if not content.startswith(_MAGIC) or not files.is_locked(path):
        raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
    rest, size = content.removeprefix(_MAGIC), _SECRET_BYTES
    return (_LOOPBACK, int(rest[2 * size :])), rest[:size], rest[size : 2 * size]


def _greeting(secret: bytes) -> bytes:
    return secret + os.getpid().to_bytes(_PID_BYTES)


def _verify(received: bytes, secret: bytes) -> None:
    from hmac import compare_digest

    if not compare_digest(received, secret):
        raise ConnectionRefusedError(errno.ECONNREFUSED, "The peer does not know the socket's secret")


async def _receive(connected: socket.socket, size: int) -> bytes:
    loop, received = asyncio.get_running_loop(), b""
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
    """Whether `admit` has anything to do."""
    return isinstance(listening, LoopbackSocket)


async def admit(listening: socket.socket, accepted: socket.socket) -> None:
    """Authenticate a connection that any kind of socket has accepted.

    Raises:
        OSError: If the client may not use it.
    """
    if isinstance(listening, LoopbackSocket):
        theirs, ours = listening.secrets
        accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        async with asyncio.timeout(_HANDSHAKE_SECONDS):
            _verify(await _receive(accepted, _SECRET_BYTES), theirs)
            pid = int.from_bytes(await _receive(accepted, _PID_BYTES))
            own_ports.get(accepted.getsockname()[1], {})[accepted.getpeername()[1]] = pid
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
            return _MAGIC.startswith(file.read(len(_MAGIC)))  # it is empty if its listener died while binding
    else:
        return stat.S_ISSOCK(status.st_mode)


def temporary_directory(prefix: str) -> str:
    """Create a private directory whose path leaves room for the names of sockets."""
    import tempfile

    default = tempfile.gettempdir()
    too_long = NATIVE and len(os.fsencode(default)) > PATH_MAX - 37  # as under some build tools
    return tempfile.mkdtemp(prefix=prefix, dir="/tmp" if too_long else default)


def bind_unnamed() -> tuple[socket.socket, str]:
    """Bind a socket that needs no file; returns it with its gRPC target. Any local process can connect to it."""
    if sys.platform == "linux":
        name, bound = f"coord-{os.urandom(8).hex()}", new_socket()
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
        with socket.socket(FAMILY, socket.SOCK_DGRAM) as sender:
            sender.sendto(message, "\0" + address[1:] if address.startswith("@") else address)
