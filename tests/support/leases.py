"""Ends a lease, or stops its renewals, without its holder's knowledge."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import coord
from coord._core.coroutines import run_blocking


def revoke_unnoticed(client: coord.Client, lease: int) -> None:
    """Revoke a lease of `client` from a second client. If it did so itself, it would know of the loss immediately."""
    with coord.connect(client.endpoints[0]) as other:
        other.lease.revoke(lease)


@contextmanager
def stalled_keeper(client: Any) -> Iterator[None]:
    """Block the keeper's thread for the duration of the block."""
    resume = threading.Event()
    client._backend._keeper._call_in_thread(resume.wait)
    try:
        yield
    finally:
        resume.set()


def recipes_lease(client: coord.Client, ttl: float = 10) -> int:
    """Return the lease that the client's locks and registrations with this TTL use."""
    return run_blocking(client._backend.session(ttl, deadline=None)).lease
