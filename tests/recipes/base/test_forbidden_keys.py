"""A call that lacks permission deletes its key only if an earlier attempt may have created it."""

from collections.abc import Callable
from typing import Any

import pytest

from coord.errors import PermissionDenied
from coord.recipes._blocking.barriers.barrier import Barrier
from coord.recipes._blocking.election.election import Election
from coord.recipes._blocking.locks.lock import Lock
from coord.recipes._blocking.locks.semaphore import Semaphore
from coord.recipes.locks.lock import AsyncLock
from tests.recipes.faults import APPLIED, lose_responses
from tests.support.direct_backend import DirectBackend, Sandbox

CALLS: dict[str, Callable[[Any], object]] = {
    "lock": lambda client: Lock(client, "a").acquire(),
    "semaphore": lambda client: Semaphore(client, "a", 2).acquire(),
    "election": lambda client: Election(client, "a").campaign(),
    "barrier": lambda client: Barrier(client, "a", 2).wait(),
}


def deny_next_requests(client: DirectBackend, call: str) -> int:
    """Return how many are denied. A lock tries again without its look at the read/write lock of its name."""
    count = 2 if call == "lock" else 1
    client.failures += [PermissionDenied("no", code=7, text="no") for _ in range(count)]
    return count


@pytest.mark.parametrize("call", CALLS)
def test_a_forbidden_call_sends_no_deletion(call: str) -> None:
    client = Sandbox().client()
    denied = deny_next_requests(client, call)

    with pytest.raises(PermissionDenied):
        CALLS[call](client)

    assert len(client.requests) == denied
    assert not client.keeper.tickets


async def test_a_forbidden_asyncio_lock_sends_no_deletion() -> None:
    client = Sandbox().client()
    denied = deny_next_requests(client, "lock")

    with pytest.raises(PermissionDenied):
        await AsyncLock(client, "a").acquire()

    assert len(client.requests) == denied
    assert not client.keeper.tickets


@pytest.mark.parametrize("call", CALLS)
def test_a_key_is_deleted_if_only_the_retry_of_its_creation_was_forbidden(call: str) -> None:
    sandbox = Sandbox()
    client = sandbox.client()
    lose_responses(client, APPLIED, then=lambda: deny_next_requests(client, call))

    with pytest.raises(PermissionDenied):
        CALLS[call](client)

    [ticket] = client.keeper.tickets  # it remains for as long as the first attempt may still arrive
    assert not sandbox.server.keys(ticket.key)
