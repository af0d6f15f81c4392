"""Reads the process keys; see `coord._core.process_key`."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass

from coord._core.model import KeyValue
from coord._core.process_key import PROCESSES
from coord.recipes._base.records import none_if_invalid


@dataclass(frozen=True, slots=True)
class ProcessInfo:
    """The process behind a session lease.

    Attributes:
        host: The hostname.
        pid: The process ID.
        started: The Unix time at which it obtained the lease, by its own clock; 0 if unknown.
    """

    host: str
    pid: int
    started: float = 0.0

    def __str__(self) -> str:
        return describe_process(self.host, self.pid)


def describe_process(host: str, pid: int, actor: str = "") -> str:
    """Describe a process, or a thread, task or user in it: "MainThread on web1 (pid 71)"."""
    process = f"{host} (pid {pid})"
    return f"{actor} on {process}" if actor else process


@none_if_invalid
def parse_process(item: KeyValue) -> ProcessInfo | None:
    """Parse a process key. Return None if it is invalid, or is a copy that is not attached to the lease it names."""
    if item.key != PROCESSES + b"%x" % item.lease:
        return None
    fields = json.loads(item.value)
    return ProcessInfo(str(fields["host"]), int(fields["pid"]), float(fields["started"]))


def parse_processes(items: Iterable[KeyValue]) -> dict[int, ProcessInfo]:
    """Return the processes among these keys, by lease."""
    return {item.lease: process for item in items if (process := parse_process(item))}
