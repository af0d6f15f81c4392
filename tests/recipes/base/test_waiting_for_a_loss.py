"""An asyncio block that waits for `lost` or `ended` is cancelled during that wait, and not in its cleanup.

The wait has its own timer for the guard's deadline. In these tests the keeper is blocked, so that timer comes first,
as it does in about half of all partitions. `expire_soon(held)` moves the deadline close.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest

import coord
from tests.support.leases import stalled_keeper
from tests.support.waiting import PATIENCE, in_thread, until

pytestmark = pytest.mark.asyncio_timeout(PATIENCE)


@pytest.fixture
def steps() -> list[str]:
    return []


@pytest.fixture
async def held(steps: list[str]) -> AsyncIterator[coord.aio.Guard]:
    async with coord.aio.connect("memory://", timeout=PATIENCE) as client:
        guard = await client.lock("x", ttl=600, max_hold=600, on_lost=lambda _: steps.append("on_lost")).acquire()
        assert guard
        with stalled_keeper(client):
            yield guard


@asynccontextmanager
async def losing(held: coord.aio.Guard) -> AsyncIterator[None]:
    """Enter the guard's block, and check that it ends with the loss."""
    with pytest.raises(coord.LockLost):
        async with held:
            yield


def expire_soon(held: coord.aio.Guard) -> None:
    asyncio.get_running_loop().call_soon(held.extend, 0.01)


def expire_now(held: coord.aio.Guard) -> None:
    """Block the event loop until the deadline has passed."""
    held.extend(0.01)
    until(lambda: held.lost, "the deadline")


@pytest.mark.parametrize("event", ["lost", "ended"])
async def test_the_finally_clause_runs_to_its_end(held: coord.aio.Guard, steps: list[str], event: str) -> None:
    async with losing(held):
        expire_soon(held)
        try:
            await getattr(held, event).wait()
            steps.append("the next line")
        finally:
            await asyncio.sleep(0.01)
            steps.append("cleaned up")

    assert steps == ["on_lost", "cleaned up"]


async def test_that_does_not_depend_on_a_notice_from_the_keeper(
    held: coord.aio.Guard, steps: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The keeper has begun to announce the loss, but its notice reaches the event loop only during the cleanup."""
    notices = []
    monkeypatch.setattr("coord._core.notices.call_in_loop", lambda _loop, notice: notices.append(notice))

    def lose_during_the_wait() -> None:
        expire_now(held)
        in_thread(held._announce_loss)()

    loop = asyncio.get_running_loop()
    async with losing(held):
        loop.call_soon(lose_during_the_wait)
        try:
            await held.ended.wait()
        finally:
            for notice in notices:
                loop.call_soon(notice)
            await asyncio.sleep(0.01)
            steps.append("cleaned up")

    assert steps == ["on_lost", "cleaned up"]


async def test_a_waiter_in_another_task_returns_before_the_block_cancels_it(
    held: coord.aio.Guard, steps: list[str]
) -> None:
    async def watch() -> None:
        await held.lost.wait()
        steps.append("noticed")

    async with losing(held), asyncio.TaskGroup() as tasks:
        tasks.create_task(watch())
        await asyncio.sleep(0)

        expire_now(held)
        held._announce_loss()  # as the keeper does; the waiter, this notice and the block then run in that order
        await asyncio.sleep(0)

    assert "noticed" in steps


async def test_a_wait_returns_if_the_event_was_already_set(held: coord.aio.Guard, steps: list[str]) -> None:
    async with losing(held):
        expire_now(held)
        if await held.lost.wait(PATIENCE):
            steps.append("rolled back")

    assert "rolled back" in steps


async def test_a_block_that_has_been_cancelled_is_not_cancelled_again(held: coord.aio.Guard) -> None:
    async with losing(held):
        expire_soon(held)
        with suppress(asyncio.CancelledError):
            await held.lost.wait()
        assert await held.lost.wait()


async def test_a_block_whose_lock_has_been_released_is_not_cancelled(held: coord.aio.Guard) -> None:
    async def release_after_the_loss() -> bool:
        expire_now(held)
        return await held.release()

    async with held:
        releasing = asyncio.create_task(release_after_the_loss())
        assert await held.lost.wait()
        assert not await releasing
        await asyncio.sleep(0.01)


async def test_a_holder_without_a_block_is_not_cancelled(held: coord.aio.Guard) -> None:
    expire_soon(held)
    assert await held.lost.wait()
    assert not await held.release()
