"""Listening sockets: binding, accepting and closing, for TCP and Unix addresses."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
from typing import Any

from coord._system import local_sockets
from coord._system.processes import file_limit
from coord._system.sockets import prepare_to_listen
from coord.server.config.urls import Url

_ANY_ADDRESS = ("0.0.0.0", "::")
_BACKLOG = 1024


class ListenError(OSError):
    """An address cannot be bound. The message matches etcd's."""


def check_free(url: Url) -> None:
    """Check that `url` can be bound, removing any stale socket file left by a previous server.

    Raises:
        ListenError: The address cannot be bound.
    """
    if url.is_unix:
        _free_path(url.path)
    elif url.port:  # for port 0, the system chooses a free one
        for bound in _bind_port(url.host, url.port):
            bound.close()


def listen(url: Url) -> tuple[Url, list[socket.socket]]:
    """Listen on `url`.

    Returns:
        The URL with the actual port, and a socket for each address of the host.

    Raises:
        ListenError: The address cannot be bound.
    """
    if url.is_unix:
        _free_path(url.path)
        sockets = [local_sockets.new_socket()]
        sockets[0].bind(url.path)
    else:
        sockets = _bind_port(url.host, url.port)
        actual_port = sockets[0].getsockname()[1]
        url = Url(url.scheme, url.host, actual_port)

    for sock in sockets:
        sock.setblocking(False)  # noqa: FBT003
        sock.listen(_BACKLOG)
    return url, sockets


def close(url: Url, sockets: list[socket.socket]) -> None:
    """Close the sockets of an address."""
    if url.is_unix:
        # Remove the file before closing: while we listen on it no other server can take it, so it is ours.
        with contextlib.suppress(FileNotFoundError):
            os.unlink(url.path)
    for sock in sockets:
        sock.close()


async def readable(sock: socket.socket) -> None:
    """Wait until a socket is readable: it has data, EOF, or a connection to accept."""
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_reader(sock, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(sock)


async def accept(listening: socket.socket, reserved_files: int) -> socket.socket:
    """Return the next connection. `loop.sock_accept` would leak one that arrives just before it is cancelled.

    Raises:
        OSError: No descriptor is left, or only the last `reserved_files`.
    """
    while True:
        try:
            client, _ = listening.accept()
        except BlockingIOError:
            await readable(listening)
            continue

        if _is_reserved(client.fileno(), reserved_files):
            client.close()
            raise OSError(errno.EMFILE, "Too many open files: the remaining ones are reserved")

        client.setblocking(False)  # noqa: FBT003
        return client


def _is_reserved(descriptor: int, reserved_files: int) -> bool:
    """Return whether a new descriptor is one of the last `reserved_files`. At most half of all are reserved.

    The system assigns the lowest free number, so all lower ones are in use.
    """
    if not reserved_files:
        return False  # in an application's process, `file_limit` may need a free descriptor to import its module

    limit = file_limit()
    return descriptor >= limit - min(reserved_files, limit // 2)


def _bind_port(host: str, port: int) -> list[socket.socket]:
    """Bind one port on all addresses of `host`."""
    if host in _ANY_ADDRESS:
        return [_bind_any_address(host, port)]

    try:
        records = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except OSError as error:
        raise ListenError(f"listen tcp {host}:{port}: {error.strerror}") from error

    bound: list[socket.socket] = []
    for family, _, _, _, address in dict.fromkeys(records):  # /etc/hosts may list an address twice
        try:
            bound.append(_bind(family, (address[0], port, *address[2:])))
        except OSError as error:
            # "localhost" resolves to an IPv6 address even on machines without IPv6.
            if error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT) and len(records) > 1:
                continue
            for sock in bound:
                sock.close()
            raise _bind_error(str(address[0]), port, error) from error
        if not port:
            port = bound[0].getsockname()[1]  # the other addresses must use the port that the system chose

    if not bound:
        raise ListenError(f"listen tcp {host}:{port}: not an address of this machine")
    return bound


def _bind_any_address(host: str, port: int) -> socket.socket:
    """Bind a dual-stack socket, as Go does, or an IPv4 socket on machines without IPv6."""
    try:
        return _bind(socket.AF_INET6, ("::", port), dual_stack=True)
    except OSError as error:
        if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
            raise _bind_error(host, port, error) from error

    try:
        return _bind(socket.AF_INET, ("0.0.0.0", port))
    except OSError as error:
        raise _bind_error(host, port, error) from error


def _bind(family: int, address: Any, *, dual_stack: bool = False) -> socket.socket:
    bound = socket.socket(family, socket.SOCK_STREAM)
    try:
        prepare_to_listen(bound)
        if family == socket.AF_INET6:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, int(not dual_stack))
        bound.bind(address)
    except BaseException:
        bound.close()
        raise
    return bound


def _bind_error(host: str, port: int, error: OSError) -> ListenError:
    shown = Url("http", host, port).grpc_address
    return ListenError(f"listen tcp {shown}: bind: {(error.strerror or '').lower()}")


def _free_path(path: str) -> None:
    """Remove a socket file that no server listens on.

    Raises:
        ListenError: A server is listening on it, or the file is not a socket.
    """
    try:
        is_socket = local_sockets.is_socket_file(path)
    except FileNotFoundError:
        return
    if not is_socket:
        raise ListenError(f"listen unix {path}: bind: the file exists and is not a socket")

    # Only a connection attempt shows whether the server that created the file is still running.
    with local_sockets.new_socket() as probe:
        probe.settimeout(1.0)
        try:
            probe.connect(path)
        except ConnectionRefusedError:
            os.unlink(path)
            return
        except FileNotFoundError:
            return
        except OSError as error:
            # A full backlog or a timeout means that a server is listening.
            raise ListenError(f"listen unix {path}: bind: address already in use") from error
    raise ListenError(f"listen unix {path}: bind: address already in use")


def client_address(transport: Any) -> str:
    """Return the client's address in gRPC's format: ``ipv4:127.0.0.1:40000``, ``ipv6:[::1]:40000`` or ``unix:``."""
    match transport.get_extra_info("peername"):
        case (host, port, *ipv6_fields):
            family = "ipv6" if ipv6_fields else "ipv4"
            return f"{family}:{Url('http', host, port).grpc_address}"
    return "unix:"
