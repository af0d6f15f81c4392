"""The process key, which names the process behind a session lease and disappears when that lease ends."""

from __future__ import annotations

import json
import os
import socket
import time
from typing import Final

from coord._core.ops import Put

PROCESSES: Final = b"coord/processes/"


def process_keys_enabled() -> bool:
    """Return False if ``COORD_PROCESS_KEY=0`` turns the keys off."""
    return os.environ.get("COORD_PROCESS_KEY") != "0"


def put_process_key(lease: int) -> Put:
    """Return the operation that names this process as the owner of a lease that has just been granted."""
    fields = {"host": socket.gethostname(), "pid": os.getpid(), "started": round(time.time(), 3)}
    value = json.dumps(fields, separators=(",", ":")).encode()
    return Put(PROCESSES + b"%x" % lease, value, lease=lease)
