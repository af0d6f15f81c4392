"""The semaphore, blocking and asyncio, on the in-process backend.

`Semaphore(client, name, limit)` takes one permit, or `weight` of them. The limit belongs to each caller, so callers of
one name may disagree about it.

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.

- `client.while_waiting` holds actions that run, one at a time, when a call of that client would block.
- `client.requests` lists what its calls have sent, apart from background work such as renewing leases.
"""

import pytest

from coord.errors import LockTimeout, UsageError
from coord.recipes._blocking.locks.semaphore import Semaphore
from tests.support.direct_backend import Sandbox


def test_a_semaphore_admits_as_many_holders_as_it_has_permits() -> None:
    sandbox = Sandbox()
    pool = Semaphore(sandbox.client(), "pool", 2)

    with pool as one, Semaphore(sandbox.client(), "pool", 2) as two:
        assert two.fence > one.fence
        assert pool.acquire(blocking=False) is False
        assert [contender.holds for contender in pool.contenders()] == [True, True]
        assert {contender.mode for contender in pool.contenders()} == {"permit"}

    assert sandbox.server.keys(b"") == []
    assert repr(one).startswith("<Permit 'pool' RELEASED")


def test_the_number_of_requests_for_a_permit() -> None:
    sandbox = Sandbox()
    client = sandbox.client()
    pool = Semaphore(client, "pool", 2)
    pool.acquire().release()  # the first acquisition also gets a lease

    # A free permit takes one request.
    client.requests.clear()
    held = [pool.acquire(), pool.acquire()]
    assert len(client.requests) == 2

    # A waiter gets its permit when the first holder releases.
    waiter = sandbox.client()
    Semaphore(waiter, "other", 1).acquire().release()  # gets a lease
    waiter.requests.clear()
    waiter.while_waiting.append(lambda: held[0].release())
    Semaphore(waiter, "pool", 2).acquire().release()
    assert len(waiter.requests) == 3  # a creation, a read after the wait, and a release


def test_waiting_for_a_second_permit_is_not_reported_as_a_deadlock(caplog: pytest.LogCaptureFixture) -> None:
    """A thread that waits for a lock that it holds itself is warned after 3 s. Here it waits for 4 s, but with two
    permits, another holder could let it in.
    """
    sandbox = Sandbox()
    pool = Semaphore(sandbox.client(), "pool", 2)

    with pool, Semaphore(sandbox.client(), "pool", 2):
        assert pool.acquire(timeout=4) is False

    assert not caplog.messages


def test_each_caller_enters_within_its_own_limit() -> None:
    client = Sandbox().client()

    # Three permits are taken. Callers with a limit of 5 still find two.
    with Semaphore(client, "pool", 3, weight=2), Semaphore(client, "pool", 3):
        assert Semaphore(client, "pool", 3).locked()
        assert not Semaphore(client, "pool", 5, weight=2).locked()
        assert Semaphore(client, "pool", 5, weight=3).acquire(blocking=False) is False
        with Semaphore(client, "pool", 5, weight=2):
            contenders = Semaphore(client, "pool", 1).contenders()
            assert [(entry.holds, entry.permits) for entry in contenders] == [(True, 2), (True, 1), (True, 2)]


@pytest.mark.parametrize("limit", [5, 50])
def test_nobody_overtakes_a_waiter_with_a_lower_limit(limit: int) -> None:
    """One permit is taken, and a waiter needs both. A later caller would fit within its own higher limit, but must
    queue behind the waiter. Limits above 8 use another way of watching the queue.
    """

    def overtake() -> None:
        with pytest.raises(LockTimeout):
            Semaphore(sandbox.client(), "pool", limit, timeout=1).acquire()
        held.release()

    sandbox = Sandbox()
    held = Semaphore(sandbox.client(), "pool", 2).acquire()
    waiter = sandbox.client()

    # While the waiter waits for both permits, a later caller with a higher limit tries to enter.
    waiter.while_waiting.append(overtake)
    Semaphore(waiter, "pool", 2, weight=2).acquire().release()

    assert not waiter.while_waiting, "the later caller never ran"


@pytest.mark.parametrize("weight", [0, 4])
def test_permits_must_fit_into_the_limit(weight: int) -> None:
    with pytest.raises(UsageError, match="weight"):
        Semaphore(Sandbox().client(), "pool", 3, weight=weight)


def test_unrelated_keys_take_no_permit() -> None:
    sandbox = Sandbox()

    # A foreign key among those of the holders and waiters.
    sandbox.server.put(b"coord/semaphores/pool/places/config", b"")
    pool = Semaphore(sandbox.client(), "pool", 1)

    with pool:
        assert pool.acquire(blocking=False) is False
        assert len(pool.contenders()) == 1
