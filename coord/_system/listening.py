"""Discovery of listening sockets, and machine-wide named locks."""

from __future__ import annotations

import os
import socket
import sys
import time
from contextlib import suppress
from typing import NamedTuple

from coord._system import files, local_sockets


class Listener(NamedTuple):
    """A listening socket.

    Attributes:
        address: Host and port; None for a Unix socket.
        blocking: Whether it is known to be in blocking mode.
        identity: An identifier that is the same in every process that shares the socket.
    """

    address: tuple[str, int] | None
    blocking: bool
    identity: str


if sys.platform == "linux":

    def listeners() -> list[Listener]:
        """Return the listening sockets of this process."""
        found = []
        for descriptor, identity in _open_files(os.getpid()).items():
            try:  # SOCK_NONBLOCK: otherwise Python changes the mode of borrowed sockets after `setdefaulttimeout`
                each = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=descriptor)
            except OSError:
                continue  # not a socket, or closed in the meantime
            with suppress(OSError):
                if each.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                    address = None if each.family == socket.AF_UNIX else _address(each.getsockname())
                    found.append(Listener(address, os.get_blocking(descriptor), identity))
            each.detach()
        return found

    def identities(pid: int) -> set[str]:
        """Return a superset of the identities of a process's listening sockets; empty for other users' processes."""
        return set(_open_files(pid).values())

    def _open_files(pid: int) -> dict[int, str]:
        found = {}
        directory = "/proc/self/fd" if pid == os.getpid() else f"/proc/{pid}/fd"
        with suppress(OSError):
            for descriptor in os.listdir(directory):
                with suppress(OSError):  # closed in the meantime
                    found[int(descriptor)] = os.readlink(f"{directory}/{descriptor}")
        return found

else:

    def listeners() -> list[Listener]:
        """Return the listening sockets of this process."""
        if sys.platform == "win32":
            import multiprocessing

            # Windows attributes a socket that workers share to the process that bound it.
            parent = multiprocessing.parent_process()
            return _lasting_listeners(os.getpid()) or (_lasting_listeners(parent.pid or 0) if parent else [])
        else:
            return _listeners_of(os.getpid())

    def identities(pid: int) -> set[str]:
        """Return a superset of the identities of a process's listening sockets; empty for other users' processes."""
        return {each.identity for each in _listeners_of(pid)}

    def _lasting_listeners(pid: int) -> list[Listener]:
        """Check twice, because `socket.socketpair` listens briefly on Windows."""
        first = _listeners_of(pid)
        if first:
            time.sleep(0.02)
        return [each for each in _listeners_of(pid) if each in first]

    def _listeners_of(pid: int) -> list[Listener]:
        import psutil

        found = []
        with suppress(psutil.Error):
            process = psutil.Process(pid)
            for each in process.net_connections("tcp"):
                if each.status == psutil.CONN_LISTEN and each.laddr[1] not in local_sockets.own_ports:
                    blocking = pid == os.getpid() and _is_blocking(each.fd)
                    found.append(Listener(_address(each.laddr), blocking, str(each.laddr)))
            if sys.platform != "win32":  # macOS reports only that a Unix socket is bound, not whether it is listening
                found += [
                    Listener(None, False, str(each.laddr)) for each in process.net_connections("unix") if each.laddr
                ]
        return found

    def _is_blocking(descriptor: int) -> bool:
        if sys.platform != "win32":
            with suppress(OSError):  # closed in the meantime
                return os.get_blocking(descriptor)
        return False


def _address(name: tuple[str, int]) -> tuple[str, int]:
    return name[0].removeprefix("::ffff:"), name[1]  # gRPC listens on IPv4 addresses through IPv6 sockets


def lock_name(name: str) -> int | None:
    """Lock a name on this machine until the returned descriptor is closed. Return None if it is taken.

    On Linux the lock is an abstract socket, which is scoped to the network namespace like a port. Elsewhere it is a
    file lock.
    """
    if sys.platform == "linux":
        with socket.socket(socket.AF_UNIX) as bound:
            try:
                bound.bind(f"\0{name}")
            except OSError:
                return None
            return bound.detach()
    else:
        import tempfile

        return files.try_lock(os.path.join(tempfile.gettempdir(), f"{name}.lock"))
