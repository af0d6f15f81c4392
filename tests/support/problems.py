"""Stores the process keys of imaginary processes that report problems."""

import json
from typing import Any

import coord


def problem(kind: str, name: str, message: str = "it fails", severity: str = "info", error: str = "") -> dict[str, str]:
    """Return a problem in its stored form."""
    return {"severity": severity, "kind": kind, "name": name, "message": message, "error": error}


def store_process(client: coord.Client, problems: Any, *, host: str = "web1", pid: int = 7) -> None:
    """Store a process key on a new lease. `problems` may have any shape."""
    lease = client.lease.grant(120).id
    value = json.dumps({"host": host, "pid": pid, "started": 1.0, "problems": problems})
    client.put(f"coord/processes/{lease:x}", value, lease=lease)
