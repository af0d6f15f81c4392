"""The blocking form of `coord.recipes.lock_graph`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

from coord.model import DEFAULT
from coord.program import run_blocking
from coord.recipes._common import HasPort, Timeout, call_deadline
from coord.recipes.lock_graph import LockGraph, read_graph


def lock_graph(client: HasPort, prefix: str | bytes = "", *, timeout: Timeout = DEFAULT) -> LockGraph:
    """The holders and waiters of all locks whose names begin with `prefix`, and the deadlocks among them.

    It lists all keys with that prefix. Give one if much other data is stored.

    Raises:
        CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
    """
    return run_blocking(read_graph(client.port, prefix, call_deadline(client.port, timeout)))
