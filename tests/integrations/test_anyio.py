"""AnyIO cancels a task again in every iteration of the event loop. Waits that resist a cancellation must not spin."""

import asyncio
import threading
from collections.abc import Awaitable, Callable

import anyio
import pytest

import coord
from tests.support.waiting import PATIENCE

Work = Callable[[coord.aio.Guard], Awaitable[None]]


async def in_a_lock(client: coord.aio.Client, work: Work) -> None:
    async with client.lock("a") as held:
        await work(held)


async def in_a_periodic_job(client: coord.aio.Client, work: Work) -> None:
    """The function runs in a task of its own, to which the caller passes on each cancellation."""

    async def job() -> None:
        await in_a_lock(client, work)

    await client.every(1, name="job").run(job)


@pytest.mark.parametrize("run", [in_a_lock, in_a_periodic_job])
def test_waiting_for_a_thread_does_not_spin(
    run: Callable[..., Awaitable[None]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coord.recipes.scheduling.every.exit_on_sigterm", lambda: None)
    started = threading.Event()
    finish = threading.Event()

    def block() -> None:
        started.set()
        finish.wait(PATIENCE)

    async def work(held: coord.aio.Guard) -> None:
        await held.to_thread(block)

    async def main() -> None:
        scope = anyio.CancelScope()

        async def run_in_scope() -> None:
            with scope:
                await run(client, work)

        async with coord.aio.connect("memory://") as client:
            task = asyncio.create_task(run_in_scope())
            await asyncio.to_thread(started.wait, PATIENCE)
            scope.cancel()
            for _ in range(100):
                await asyncio.sleep(0)

            cancellations = task.cancelling()
            was_locked = await client.lock("a").locked()
            finish.set()
            await task

            assert cancellations < 5
            assert was_locked
            assert scope.cancelled_caught
            assert not await client.lock("a").locked()

    asyncio.run(main())
