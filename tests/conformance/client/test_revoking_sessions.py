"""A client that revokes one of its own sessions knows immediately that its locks are lost.

`client` is connected to a shared server, in a namespace of the test's own.

A session is a lease that the client renews. A client's locks with the same TTL share one, so a lock with another TTL is
on another lease.
"""

import threading

import pytest

import coord
from coord.errors import CallTimeout, LockLost, OutcomeUnknown
from coord.testing.server import FaultyServer
from coord.types import LeaseState
from tests.support.waiting import PATIENCE

TTL = 600  # so long that no renewal can discover the loss during a test


@pytest.mark.parametrize("record", [False, True])
def test_the_session_and_its_guards_are_lost_when_revoke_returns(client: coord.Client, record: bool) -> None:
    session = client.session(TTL)
    held = client.lock("stock", ttl=TTL).acquire()
    on_another_lease = client.lock("prices", ttl=TTL + 1).acquire()

    client.lease.revoke(session.lease, record=record)
    client.lease.revoke(held.lease, record=record)

    assert session.state is LeaseState.LOST
    assert session.cause == "expired"
    assert held.state is LeaseState.LOST
    with pytest.raises(LockLost) as caught:
        held.check()
    assert caught.value.cause == "expired"

    assert on_another_lease.state is LeaseState.HELD
    on_another_lease.release()
    with client.lock("stock", ttl=TTL) as again:
        assert again.lease != held.lease


async def test_an_asyncio_guard_is_lost_when_revoke_returns(endpoint: str, prefix: bytes) -> None:
    async with coord.aio.connect(endpoint, namespace=prefix) as client:
        held = await client.lock("stock", ttl=TTL).acquire()

        await client.lease.revoke(held.lease)

        assert held.state is LeaseState.LOST


async def test_a_block_that_revokes_its_own_lease_is_cancelled_only_after_the_record(
    endpoint: str, prefix: bytes
) -> None:
    """Losing the lock cancels the task inside `async with`. That must wait until `revoke` has written its record and
    returned, which `returned` counts.
    """

    async def revoke_inside_the_block() -> None:
        async with client.lock("stock", ttl=TTL) as held:
            await client.lease.revoke(held.lease, record=True)
            returned.append(held.lease)

    returned: list[int] = []
    async with coord.aio.connect(endpoint, namespace=prefix) as client:
        for _ in range(20):  # an early cancellation would race with the record
            with pytest.raises(LockLost):
                await revoke_inside_the_block()

    assert len(returned) == 20


def test_revoke_does_not_wait_for_the_callbacks(client: coord.Client) -> None:
    """The callback can finish only after `revoke` has returned, so a `revoke` that waited for it would time it out."""
    revoke_returned = threading.Event()
    callback_finished = threading.Event()

    def wait_for_revoke() -> None:
        if revoke_returned.wait(PATIENCE):
            callback_finished.set()

    session = client.session(TTL)
    session.on_lost(wait_for_revoke)

    client.lease.revoke(session.lease)
    revoke_returned.set()

    assert callback_finished.wait(PATIENCE)


def test_a_call_that_fails_leaves_the_session_held() -> None:
    """The client is cut off from the server, so the revocation is not confirmed and the session must not be marked as
    lost.
    """
    with FaultyServer() as server, coord.connect(server.url) as client:
        session = client.session(TTL)

        with server.partition(), pytest.raises((CallTimeout, OutcomeUnknown)):
            client.lease.revoke(session.lease, timeout=0.1)

        assert session.state is LeaseState.HELD
