"""After SIGTERM, the `run()` of an asyncio leader or periodic job can clean up although it is cancelled twice.

The first cancellation comes from `asyncio.run`, and the second from a `TaskGroup`.
"""

import asyncio
import signal
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import anyio
import pytest

import coord
from coord._lifecycle.waits import waits
from coord.types import AsyncBackground
from tests.recipes.event_loop import turns
from tests.support.waiting import PATIENCE

type Work = Callable[[coord.aio.Guard], Awaitable[None]]
type Run = Callable[[coord.aio.Client, Work], Coroutine[Any, Any, None]]


async def lead(client: coord.aio.Client, work: Work) -> None:
    await client.election("job").leader_only(work).run()


async def repeat(client: coord.aio.Client, work: Work) -> None:
    await client.every("10ms", name="job", guard="guard").run(work)


STARTS: dict[Run, Callable[[coord.aio.Client, Work], AsyncBackground]] = {
    lead: lambda client, work: client.election("job").leader_only(work).start(),
    repeat: lambda client, work: client.every("10ms", name="job", guard="guard").start(work),
}
"""The same work in the background."""

pytestmark = [pytest.mark.usefixtures("sigterm"), pytest.mark.parametrize("run", [lead, repeat])]


def terminate_in_a_task_group(run: Run, clean_up: Work) -> None:
    """Send SIGTERM to a program whose group cancels `run` only when `clean_up` has begun."""
    cleaning_up = asyncio.Event()

    async def work(guard: coord.aio.Guard) -> None:
        try:
            signal.raise_signal(signal.SIGTERM)
            await asyncio.Event().wait()
        finally:
            cleaning_up.set()
            await clean_up(guard)

    async def main() -> None:
        async with coord.aio.connect("memory://", timeout=PATIENCE) as client, asyncio.TaskGroup() as tasks:
            tasks.create_task(run(client, work))
            try:
                await asyncio.Event().wait()
            finally:
                await cleaning_up.wait()

    with pytest.raises(SystemExit, match="143"):
        asyncio.run(main())


def test_the_last_write_succeeds(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waits, "stopped_work", PATIENCE)
    saved = asyncio.Event()

    async def save(guard: coord.aio.Guard) -> None:
        await guard.put("progress", "7")
        saved.set()

    terminate_in_a_task_group(run, save)
    assert saved.is_set()


def test_the_block_of_start_also_waits_beyond_its_warning(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waits, "slow_block", 0.01)
    saved = asyncio.Event()

    async def run_in_a_block(client: coord.aio.Client, work: Work) -> None:
        coord.exit_on_sigterm()
        async with STARTS[run](client, work) as handle:
            await handle.wait()

    async def save(guard: coord.aio.Guard) -> None:
        await asyncio.sleep(0.1)
        await guard.put("progress", "7")
        saved.set()

    terminate_in_a_task_group(run_in_a_block, save)
    assert saved.is_set()


def test_a_later_timeout_still_ends_the_block_of_start(
    run: Run, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(waits, "slow_block", 0.01)
    limits: list[asyncio.Timeout] = []
    finished = asyncio.Event()

    async def run_in_a_block(client: coord.aio.Client, work: Work) -> None:
        coord.exit_on_sigterm()
        async with asyncio.timeout(None) as limit, STARTS[run](client, work) as handle:
            limits.append(limit)
            await handle.wait()

    async def hang(_guard: coord.aio.Guard) -> None:
        while "still waiting" not in caplog.text:  # the block's first wait has ended
            await turns()
        limits[0].reschedule(0)
        await asyncio.sleep(PATIENCE)
        finished.set()

    terminate_in_a_task_group(run_in_a_block, hang)
    assert not finished.is_set()


def test_the_postponed_cancellation_ends_a_cleanup_that_hangs(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waits, "stopped_work", 0.01)
    finished = asyncio.Event()

    async def hang(_guard: coord.aio.Guard) -> None:
        await asyncio.sleep(PATIENCE)
        finished.set()

    terminate_in_a_task_group(run, hang)
    assert not finished.is_set()


async def test_nothing_is_postponed_without_sigterm(run: Run) -> None:
    finished = asyncio.Event()

    async def work(guard: coord.aio.Guard) -> None:
        try:
            task.cancel()
            await asyncio.Event().wait()
        finally:
            task.cancel()
            await asyncio.sleep(0)
            finished.set()

    async with coord.aio.connect("memory://", timeout=PATIENCE) as client:
        task = asyncio.create_task(run(client, work))
        await asyncio.wait([task])

    assert task.cancelled()
    assert not finished.is_set()


def test_cancelling_all_tasks_counts_as_one_cancellation(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """A program that manages its own event loop often does this from a coroutine."""
    monkeypatch.setattr(waits, "stopped_work", 0)
    finished = asyncio.Event()

    async def work(guard: coord.aio.Guard) -> None:
        try:
            signal.raise_signal(signal.SIGTERM)
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.01)
            finished.set()

    async def main() -> None:
        async with coord.aio.connect("memory://", timeout=PATIENCE) as client:
            await asyncio.gather(run(client, work))

    async def cancel_all() -> None:
        tasks = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    with asyncio.Runner() as runner:
        with pytest.raises(SystemExit, match="143"):
            runner.run(main())
        runner.run(cancel_all())

    assert finished.is_set()


def test_anyio_does_not_keep_cancelling_during_the_cleanup(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waits, "stopped_work", PATIENCE)
    cancellations: list[int] = []

    async def serve(client: coord.aio.Client) -> None:
        caller = asyncio.current_task()
        assert caller is not None

        async def work(guard: coord.aio.Guard) -> None:
            try:
                signal.raise_signal(signal.SIGTERM)
                await asyncio.Event().wait()
            finally:
                for _ in range(100):
                    await asyncio.sleep(0)
                cancellations.append(caller.cancelling())

        await run(client, work)

    async def main() -> None:
        async with coord.aio.connect("memory://", timeout=PATIENCE) as client, anyio.create_task_group() as tasks:
            tasks.start_soon(serve, client)

    with pytest.raises(SystemExit, match="143"):
        asyncio.run(main())

    assert cancellations[0] < 10
