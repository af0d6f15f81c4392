"""Limits with `fail_open` on a healthy server. Their outages are in tests/e2e/client/test_local_limits.py."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import coord
from coord.errors import LockTimeout, UsageError
from tests.support.waiting import PATIENCE


@pytest.fixture
async def aio_client(endpoint, prefix):
    async with coord.aio.connect(endpoint, namespace=prefix) as client:
        yield client


def test_the_limits_are_shared_with_other_clients(client, other):
    with client.semaphore("pool", 2, fail_open=PATIENCE) as nothing, other.semaphore("pool", 2):
        assert nothing is None
        with pytest.raises(LockTimeout), client.semaphore("pool", 2, timeout=0, fail_open=PATIENCE):
            pass
    assert not other.semaphore("pool", 2).contenders()

    mails = client.rate_limit("mails", 2, per="1h", fail_open=PATIENCE)
    assert other.rate_limit("mails", 2, per="1h").try_acquire()
    assert [mails.try_acquire(), mails.try_acquire()] == [True, False]
    mails.reset()
    assert mails.try_acquire()


async def test_a_burst_of_two_clients_gets_exactly_the_limit(endpoint, prefix):
    async with (
        coord.aio.connect(endpoint, namespace=prefix, timeout=PATIENCE) as one,
        coord.aio.connect(endpoint, namespace=prefix, timeout=PATIENCE) as two,
    ):
        limits = [client.rate_limit("mails", 50, per="1h", fail_open=3) for client in (one, two)]
        assert sum(await asyncio.gather(*(limit.try_acquire() for limit in limits * 500))) == 50


async def test_waiters_are_served_in_order_and_a_cancelled_one_leaves_nothing(aio_client):
    pool = aio_client.semaphore("pool", 1, fail_open=PATIENCE)
    order = []

    async def work(number):
        async with pool:
            order.append(number)

    async with pool:
        tasks = [asyncio.create_task(work(number)) for number in range(5)]
        await aio_client.get("all are waiting")
        tasks[1].cancel()
    await work("again")

    assert order == [0, 2, 3, 4, "again"]


async def test_a_lost_permit_does_not_cancel_its_block(aio_client):
    pool = aio_client.semaphore("pool", 1, fail_open=PATIENCE)
    async with pool:
        [key] = (await aio_client.range("coord/semaphores/", prefix=True)).items
        await aio_client.lease.revoke(key.lease)
        assert await pool.contenders() == []
    assert asyncio.current_task().cancelling() == 0


def test_a_decorated_function_takes_the_permit_of_its_arguments(client):
    @client.semaphore("requests/{tenant}", 1, fail_open=PATIENCE)
    def holders(tenant):
        return len(client.semaphore(f"requests/{tenant}", 1).contenders())

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(holders, "abab")) == [1] * 4


def test_what_needs_a_guard_is_refused(client):
    for option in {"on_lost": print}, {"max_hold": 5}:
        with pytest.raises(UsageError, match="need a guard"):
            client.semaphore("pool", 1, fail_open=1, **option)
    with pytest.raises(UsageError, match="'with' statement"):
        client.semaphore("pool", 1, fail_open=1).acquire()
    for invalid in True, 0:
        with pytest.raises(UsageError, match="how many seconds"):
            client.rate_limit("mails", 1, fail_open=invalid)
