"""Calls without an explicit timeout, including those on guards, use the client's timeout.

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

import coord
from coord.recipes._blocking.election.election import Election
from coord.recipes._blocking.locks.lock import Lock
from coord.recipes._blocking.locks.rwlock import RWLock
from coord.recipes._blocking.queue.queue import Queue
from tests.support.direct_backend import DirectBackend, Sandbox


def queue_with_a_job(client: Any) -> Queue:
    """Return a queue with one job."""
    mail = Queue(client, "mail")
    mail.put("x")
    return mail


CALLS: dict[str, Callable[[Any], Callable[[], object]]] = {
    "put": lambda client: partial(Lock(client, "a").acquire().put, "k"),
    "contenders": lambda client: Lock(client, "a").contenders,
    "try": lambda client: partial(Lock(client, "a").acquire, blocking=False),
    "readers": lambda client: RWLock(client, "a").contenders,
    "detach": lambda client: partial(Lock(client, "a").acquire().detach, ttl=5),
    "proclaim": lambda client: partial(Election(client, "a").campaign().proclaim, "x"),
    "take": lambda client: partial(queue_with_a_job(client).take, timeout=0),
    "ack": lambda client: queue_with_a_job(client).take().ack,
}


@pytest.mark.parametrize("limit", [2.0, None])
@pytest.mark.parametrize("name", CALLS)
@pytest.mark.drops_guards
def test_calls_use_the_timeout_of_their_client(monkeypatch: pytest.MonkeyPatch, name: str, limit: float | None) -> None:
    """Each entry of `CALLS` sets up a recipe, and returns the call to examine. Every request of that call must be given
    the client's timeout, `limit`. If the client has none, a request that is retried may get 5 s for each attempt.
    """
    sandbox = Sandbox()
    client = sandbox.client()
    client.timeout = limit
    call = CALLS[name](client)
    timeouts: list[float | None] = []
    begin = DirectBackend._begin

    def record_timeout(backend: DirectBackend, request: Any, deadline: float | None) -> None:
        """Record the time that each request is given."""
        timeouts.append(None if deadline is None else deadline - backend.now())
        begin(backend, request, deadline)

    monkeypatch.setattr(DirectBackend, "_begin", record_timeout)
    kept = call()  # an unreferenced guard triggers a warning
    del kept

    assert timeouts
    for seconds in timeouts:
        assert seconds == limit or (limit is None and seconds == 5)


def test_a_backend_has_the_timeout_of_its_client() -> None:
    """Recipes read the timeout from the client's backend. No request is sent here, so the address needs no server."""

    async def program() -> float | None:
        async with coord.aio.connect("http://127.0.0.1:1", timeout=3) as client:
            return client._backend.timeout

    with coord.connect("http://127.0.0.1:1", timeout=None) as client:
        assert client._backend.timeout is None
    assert asyncio.run(program()) == 3
