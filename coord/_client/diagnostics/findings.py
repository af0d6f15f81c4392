"""The result of a check."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem found by ``client.doctor()``.

    Attributes:
        severity: "error" if something is broken, "warning" if it needs attention, "info" if it is probably intended.
        check: "connectivity", "latency", "quorum", "cluster-id", "hash", "alarm", "disk", "quota", "certificate",
            "version", "deadlock", "dead-jobs", "backlog", "stalled", "periodic-job", "paused", "availability",
            "config", "compaction", "authentication", "namespace" or "inventory".
        kind: The kind of object: "cluster", "endpoint", "namespace", "lock", "service", "queue", "job" or "config".
        name: The name of the object; empty for the cluster.
        message: What is wrong.
        advice: How to fix the problem.
        error: The exception that the application raised, if any. Unlike the other fields, it may quote its data.
    """

    severity: Literal["error", "warning", "info"]
    check: str
    kind: str
    name: str
    message: str
    advice: str
    error: str = ""
