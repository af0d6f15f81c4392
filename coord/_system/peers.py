"""Identifies the process at the other end of a local connection."""

from __future__ import annotations

import os
import socket
import struct
import sys
from contextlib import suppress
from pathlib import Path

from coord._system.local_sockets import FAMILY, LoopbackSocket, own_ports

_UCRED = struct.Struct("iII")  # pid, uid, gid
_SOL_LOCAL, _LOCAL_PEERPID = 0, 2


def peer_pid(connected: socket.socket) -> int:
    """Return the peer's PID, or 0 if it is unknown.

    Over TCP, only children of this process are found on Linux, and only this process and its children on macOS.
    """
    try:
        if isinstance(connected, LoopbackSocket):
            return 0  # only clients send their PID
        if connected.family != FAMILY:
            theirs, ours = connected.getpeername()[:2], connected.getsockname()[:2]
            clients = own_ports.get(ours[1]) if ours[0] == "127.0.0.1" else None
            return _tcp_owner(theirs, ours) if clients is None else clients.get(theirs[1], 0)
        if sys.platform == "linux":
            return int(_UCRED.unpack(connected.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))[0])
        else:
            return connected.getsockopt(_SOL_LOCAL, _LOCAL_PEERPID)
    except OSError:  # the peer has disconnected
        return 0


if sys.platform == "linux":

    def _tcp_owner(local: tuple[str, int], remote: tuple[str, int]) -> int:
        # A client may have connected to an IPv4 address from an IPv6 socket.
        for table in Path("/proc/net").glob("tcp*"):
            for line in table.read_text().splitlines()[1:]:
                fields = line.split()
                if [int(each.rpartition(":")[2], 16) for each in fields[1:3]] == [local[1], remote[1]]:
                    return _child_with_file(f"socket:[{fields[9]}]")
        return 0

    def _child_with_file(name: str) -> int:
        """Searching all processes, as psutil does, would take longer than a client waits for its connection."""
        children: list[str] = []
        for task in Path("/proc/self/task").glob("*/children"):
            with suppress(OSError):  # the thread has exited
                children += task.read_text().split()
        for child in children:
            with suppress(OSError):  # the process has exited
                if any(os.readlink(each) == name for each in Path(f"/proc/{child}/fd").iterdir()):
                    return int(child)
        return 0

else:

    def _tcp_owner(local: tuple[str, int], remote: tuple[str, int]) -> int:
        import psutil

        if sys.platform == "win32":
            owners = (each.pid for each in psutil.net_connections("tcp") if (each.laddr, each.raddr) == (local, remote))
            return next(owners, 0) or 0
        else:
            for process in (psutil.Process(), *psutil.Process().children()):  # only root can read the whole table
                with suppress(psutil.Error):
                    if any((each.laddr, each.raddr) == (local, remote) for each in process.net_connections("tcp")):
                        return process.pid
            return 0
