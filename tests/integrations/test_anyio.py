"""AnyIO cancels a task again in every iteration of the event loop. Waits that resist a cancellation must not spin."""

import asyncio
import threading
from collections.abc import Awaitable, Callable

import anyio
import pytest

import coord
from coord.testing.server import FaultyServer
from tests.support.waiting import PATIENCE

type Work = Callable[[coord.aio.Guard], Awaitable[None]]


async def in_a_lock(client: coord.aio.Client, work: Work) -> None:
    async with client.lock("a") as held:
        await work(held)


async def in_a_periodic_job(client: coord.aio.Client, work: Work) -> None:
    """The function runs in a task of its own, to which the caller passes on each cancellation."""

    async def job() -> None:
        await in_a_lock(client, work)

    await client.every(1, name="job").run(job)


async def let_the_loop_run() -> None:
    for _ in range(100):
        await asyncio.sleep(0)


@pytest.mark.parametrize("run", [in_a_lock, in_a_periodic_job])
@pytest.mark.parametrize("also_by_asyncio", [False, True])
async def test_waiting_for_a_thread_does_not_spin(
    run: Callable[..., Awaitable[None]], also_by_asyncio: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A task holds a lock and waits for a thread when its AnyIO scope is cancelled. It must keep the lock until the
    thread ends, without being woken in each of the loop's 100 iterations. If asyncio cancels the task as well, that
    cancellation must not be swallowed by the scope.
    """
    monkeypatch.setattr("coord.recipes.scheduling.every.exit_on_sigterm", lambda: None)
    started = threading.Event()
    finish = threading.Event()

    def block() -> None:
        started.set()
        finish.wait(PATIENCE)

    async def work(held: coord.aio.Guard) -> None:
        await held.to_thread(block)

    scope = anyio.CancelScope()

    async def run_in_scope() -> None:
        with scope:
            await run(client, work)

    async with coord.aio.connect("memory://") as client:
        task = asyncio.create_task(run_in_scope())
        await asyncio.to_thread(started.wait, PATIENCE)

        scope.cancel()
        await let_the_loop_run()
        if also_by_asyncio:
            task.cancel()
            await let_the_loop_run()

        cancellations = task.cancelling()
        was_locked = await client.lock("a").locked()
        finish.set()
        await asyncio.wait([task])

        # A task that spins would have been cancelled dozens of times.
        assert cancellations < 5
        assert was_locked
        assert task.cancelled() == also_by_asyncio
        assert scope.cancelled_caught != also_by_asyncio
        assert not await client.lock("a").locked()


async def test_closing_in_a_cancelled_scope_waits_for_a_running_job() -> None:
    """The scope around the client is cancelled while a periodic job runs in a thread. Closing must wait for that
    thread. Otherwise the client revokes the job's lease, and another process starts a run beside it.
    """
    started = threading.Event()
    finish = threading.Event()
    lost: list[bool] = []

    def block(held: coord.aio.Guard) -> None:
        started.set()
        finish.wait(PATIENCE)
        lost.append(held.lost.is_set())

    async def job(held: coord.aio.Guard) -> None:
        await held.to_thread(block, held)

    scope = anyio.CancelScope()

    async def serve() -> None:
        with scope:
            async with coord.aio.connect("memory://") as client:
                client.every(1, name="job", guard="held").start(job)
                await anyio.sleep_forever()

    task = asyncio.create_task(serve())
    await asyncio.to_thread(started.wait, PATIENCE)
    scope.cancel()
    await asyncio.wait([task], timeout=0.3)  # time in which a faulty close revokes the lease

    finish.set()
    await task
    assert scope.cancelled_caught

    assert lost == [False]


async def test_a_timeout_while_a_background_block_ends_remains_a_timeout(coord_server: FaultyServer) -> None:
    """The timeout expires during the cleanup of the leader's function, for which the end of the block waits."""
    with anyio.CancelScope():  # AnyIO now knows this task, as after a request with httpx
        await asyncio.sleep(0)
    started = asyncio.Event()
    timeout = asyncio.timeout(None)

    async def work(_leader: object) -> None:
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            timeout.reschedule(0)
            await let_the_loop_run()

    async with coord.aio.connect(coord_server.url, timeout=PATIENCE) as client:
        with pytest.raises(TimeoutError):
            async with timeout, client.election("a").leader_only(work).start():
                await started.wait()
