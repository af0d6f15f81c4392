"""Reliable detection of process exit. Implemented only for Linux."""

from __future__ import annotations

import os
import sys

_SYS_PIDFD_OPEN = 434
_STAT_START_TIME = 19  # among the fields of /proc/PID/stat that follow the command's name


def identity(pid: int) -> str | None:
    """Return a globally unique identifier for a running process, or None if none is available.

    The PID alone is not enough: PIDs are reused, and are not unique across PID namespaces or machines.
    """
    if sys.platform == "linux":
        try:
            with open("/proc/sys/kernel/random/boot_id", "rb") as boot, open(f"/proc/{pid}/stat", "rb") as status:
                fields = status.read().rpartition(b")")[2].split()  # the name may contain spaces and parentheses
                started = int(fields[_STAT_START_TIME])
                boot_id = boot.read().decode().strip()
                namespace = os.stat("/proc/self/ns/pid").st_ino
                return f"{boot_id}/{namespace}/{pid}/{started}"
        except OSError, IndexError:
            return None
    else:
        return None


def open_process(pid: int, expected: str) -> int | None:
    """Return a descriptor that becomes readable when a process has exited.

    Returns None if the process's `identity` is not the expected one, or the system cannot watch it.
    """
    if sys.platform == "linux":
        import ctypes

        # conda-forge's builds of Python have no `os.pidfd_open`.
        descriptor: int = ctypes.CDLL(None).syscall(*map(ctypes.c_long, (_SYS_PIDFD_OPEN, pid, 0)))
        if descriptor < 0:
            return None

        if identity(pid) == expected:  # checked after opening, because the PID may be reused at any time
            return descriptor
        os.close(descriptor)
    return None
