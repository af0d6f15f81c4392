"""A lock on a path that, unlike a lock file, cannot be deleted."""

from __future__ import annotations

import hashlib
import os
import socket
import struct
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

_UCRED = struct.Struct("iII")  # pid, uid, gid


def reserve(path: Path, on_wait: Callable[[], object]) -> None:
    """Reserve `path` until this process exits. First wait for any other process of this user that has reserved it.

    The reservation is a name in Linux's abstract socket namespace. On other systems, this function does nothing.
    """
    if sys.platform == "linux":
        # Containers may share a network namespace, and have different directories at the same path.
        mounts = os.readlink("/proc/self/ns/mnt") if os.path.islink("/proc/self/ns/mnt") else ""
        name = "\0coord-" + hashlib.sha256(os.fsencode(f"{os.getuid()} {mounts} {path.resolve()}")).hexdigest()

        while not _bind(name):
            if not _wait_for_owner(name, on_wait):
                _bind(name)  # in case the owner has just exited
                return


if sys.platform == "linux":

    def _bind(name: str) -> bool:
        """Bind a name until this process exits. Return False if it is taken."""
        with socket.socket(socket.AF_UNIX) as reservation:
            try:
                reservation.bind(name)
            except OSError:
                return False
            reservation.listen()
            reservation.detach()  # the descriptor stays open
        return True

    def _wait_for_owner(name: str, on_wait: Callable[[], object]) -> bool:
        """Call `on_wait`, wait until the owner exits, and return True.

        Return False immediately if the owner cannot be reached, or is not this user, since anyone can bind any name.
        """
        with socket.socket(socket.AF_UNIX) as connection:
            connection.setblocking(False)  # noqa: FBT003
            if connection.connect_ex(name):  # returns an error number
                return False

            _, user, _ = _UCRED.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))
            if user != os.geteuid():
                return False

            on_wait()
            connection.setblocking(True)  # noqa: FBT003
            with suppress(ConnectionResetError):  # the connection is never accepted, and ends with the listener
                connection.recv(1)
        return True
