"""A short timeout limits the waiting for others, not the first attempt. A timeout of 0 fails fast in an outage.

Each request of a `DistantClient` takes `LATENCY`, 0.03 s, which is longer than `SHORT_TIMEOUT`, 0.02 s.
`CALLS` are calls whose lock, event or job is available immediately.

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.

- `client.failures` holds errors that its next requests raise, one each, without reaching the server.
"""

from collections.abc import Callable
from typing import Any

import pytest

from coord.errors import CallTimeout
from coord.recipes._blocking.barriers.barrier import Barrier
from coord.recipes._blocking.barriers.event import Event
from coord.recipes._blocking.election.election import Election
from coord.recipes._blocking.locks.lock import Lock
from coord.recipes._blocking.locks.multi import Locks
from coord.recipes._blocking.locks.semaphore import Semaphore
from coord.recipes._blocking.queue.queue import Queue
from coord.recipes._blocking.rate_limit import RateLimit
from tests.support.direct_backend import DirectBackend, Sandbox

LATENCY = 0.03
SHORT_TIMEOUT = 0.02


class DistantClient(DirectBackend):
    """A client whose requests each take longer than the timeout of the tests."""

    def _begin(self, request: Any, deadline: float | None) -> None:
        self.sandbox.clock.advance(LATENCY)
        super()._begin(request, deadline)


def wait_for_set_event(client: Any, timeout: float) -> bool:
    Event(client, "ready").set()
    return Event(client, "ready").wait(timeout)


def take_queued_job(client: Any, timeout: float) -> bool:
    Queue(client, "mail").put("job")
    with Queue(client, "mail").take(timeout=timeout):
        return True


CALLS: dict[str, Callable[[Any, float], object]] = {
    "lock": lambda client, timeout: Lock(client, "stock").acquire(timeout=timeout),
    "locks": lambda client, timeout: Locks(client, "a", "b").acquire(timeout=timeout),
    "semaphore": lambda client, timeout: Semaphore(client, "pool", 2).acquire(timeout=timeout),
    "election": lambda client, timeout: Election(client, "cron").campaign(timeout=timeout),
    "barrier": lambda client, timeout: Barrier(client, "start", parties=1).wait(timeout) == 0,
    "event": wait_for_set_event,
    "queue": take_queued_job,
}


@pytest.mark.parametrize("name", CALLS)
def test_a_call_that_need_not_wait_succeeds(name: str) -> None:
    client = DistantClient(Sandbox(), number=1)
    succeeded = CALLS[name](client, SHORT_TIMEOUT)
    assert succeeded


def test_waiting_for_others_still_ends_early() -> None:
    sandbox = Sandbox()
    with Lock(DirectBackend(sandbox, number=1), "stock"):
        began = sandbox.clock.now()
        assert not Lock(DistantClient(sandbox, number=2), "stock").acquire(timeout=SHORT_TIMEOUT)

        # The call takes the time of a few requests, and not a whole request timeout.
        assert sandbox.clock.now() - began < 6 * LATENCY


def test_an_outage_is_not_reported_as_contention() -> None:
    """Every request fails. Returning False would tell the caller that someone else holds the lock."""
    client = DirectBackend(Sandbox(), number=1)
    client.failures = [CallTimeout("no response")] * 100
    with pytest.raises(CallTimeout):
        Lock(client, "stock").acquire(timeout=SHORT_TIMEOUT)


NON_BLOCKING = CALLS | {
    "try_acquire": lambda client, _: RateLimit(client, "api", rate=10).try_acquire(),
    "rate limit": lambda client, timeout: RateLimit(client, "api", rate=10).acquire(timeout=timeout),
}


@pytest.mark.parametrize("name", NON_BLOCKING)
def test_a_non_blocking_call_is_not_attempted_during_a_long_outage(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """`check_reachable` raises once the client has been unable to reach a server for a while. Every call that must not
    wait has to ask it first.
    """

    def unreachable() -> None:
        raise CallTimeout("unreachable for a while")

    client = DirectBackend(Sandbox(), number=1)
    monkeypatch.setattr(client, "check_reachable", unreachable)
    with pytest.raises(CallTimeout, match="unreachable for a while"):
        NON_BLOCKING[name](client, 0)
