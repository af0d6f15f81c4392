"""With `asyncio.eager_task_factory`, a task takes its first step inside `create_task`. Recipes work as usual."""

import asyncio
from collections.abc import AsyncIterator

import pytest

import coord
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.asyncio_timeout(PATIENCE)


@pytest.fixture
async def client() -> AsyncIterator[coord.aio.Client]:
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)

    async with coord.aio.connect("memory://") as client:
        yield client


async def use_lock(client: coord.aio.Client) -> None:
    """Tasks that share a lock lose no update."""
    lock = client.lock("stock")
    count = 0

    async def increment() -> None:
        nonlocal count
        async with lock as held:
            seen = count
            await held.put("count", str(seen))
            count = seen + 1

    await asyncio.gather(increment(), increment(), increment())
    assert count == 3


async def use_election(client: coord.aio.Client) -> None:
    """The leader's function owns the lock that it takes in its first step."""
    reentered = asyncio.Event()

    @client.election("cron").leader_only
    async def lead(leader: coord.aio.Leadership) -> None:
        async with client.rlock("report"), client.rlock("report", timeout=0):
            reentered.set()

    await lead.run()
    assert reentered.is_set()


async def use_registry(client: coord.aio.Client) -> None:
    """A health check that never waits makes its instance available."""

    async def check() -> bool:
        return True

    async with client.discover("orders") as orders, client.register("orders", "127.0.0.1:1", check=check):
        instance = await orders.pick(timeout=PATIENCE)
        assert instance.address == "127.0.0.1:1"


async def use_configuration(client: coord.aio.Client) -> None:
    changed = asyncio.Event()

    async with client.config("app/", on_change=lambda _: changed.set(), call_on_open=False) as config:
        await client.put("app/color", "red")
        await changed.wait()
        assert config.current == {"color": "red"}


async def use_queue(client: coord.aio.Client) -> None:
    """A handler that stops its worker in its first step does not wait for itself."""
    queue = client.queue("mail")
    handled = asyncio.Event()

    async def handle(job: object) -> None:
        await worker.stop(timeout=None)
        handled.set()

    worker = queue.consume(handle, grace=2 * PATIENCE).start()
    await queue.put("hello")
    await handled.wait()
    await worker.wait()
    assert await queue.empty()


async def use_barrier(client: coord.aio.Client) -> None:
    positions = await asyncio.gather(*(client.barrier("start", parties=3).wait() for _ in range(3)))
    assert sorted(positions) == [0, 1, 2]


async def test_the_main_recipes_work(client: coord.aio.Client) -> None:
    for use in (use_lock, use_election, use_registry, use_configuration, use_queue, use_barrier):
        await use(client)

    assert not client.failures


async def test_a_task_can_be_stopped_before_it_begins(client: coord.aio.Client) -> None:
    """Its coroutine is closed. Otherwise Python would warn that it was never awaited, which fails the test."""

    async def handle(job: object) -> None:
        pass

    assert await client.queue("mail").consume(handle).start().stop(timeout=PATIENCE)
