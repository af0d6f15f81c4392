"""Calls of `to_thread` that wait for a free thread, run concurrently, or raise `StopIteration`."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from coord._core.model import LeaseState
from coord.errors import LockLost, NotOwner
from coord.recipes._base.ownership.guard import AsyncGuard
from coord.recipes.locks.lock import AsyncLock
from coord.recipes.queue.queue import AsyncQueue
from tests.recipes.event_loop import turns
from tests.support.direct_backend import Sandbox
from tests.support.executors import full_default_executor
from tests.support.waiting import PATIENCE


async def start_waiting_call(guard: AsyncGuard, calls: list[str]) -> asyncio.Task[None]:
    task = asyncio.create_task(guard.to_thread(calls.append, "write"))
    await turns()
    return task


@pytest.mark.parametrize(("ending", "runs"), [("normal", True), ("error", False), ("loss", False)])
async def test_a_waiting_call_outlives_only_a_normal_release(ending: str, runs: bool) -> None:
    client = Sandbox().client()
    calls: list[str] = []

    held = await AsyncLock(client, "stock").acquire()
    with full_default_executor():
        waiting = await start_waiting_call(held, calls)
        with suppress(ValueError, LockLost):
            async with held:
                if ending == "error":
                    raise ValueError
                if ending == "loss":
                    client.lose()

    with suppress(NotOwner):
        await waiting
    assert bool(calls) == runs


@pytest.mark.parametrize(("ending", "runs"), [("ack", True), ("nack", False), ("release", False)])
async def test_a_waiting_call_of_a_job_outlives_only_its_acknowledgement(ending: str, runs: bool) -> None:
    mail = AsyncQueue[str](Sandbox().client(), "mail")
    calls: list[str] = []
    await mail.put("alice")

    job = await mail.take()
    with full_default_executor():
        waiting = await start_waiting_call(job, calls)
        await getattr(job, ending)()

    with suppress(NotOwner):
        await waiting
    assert bool(calls) == runs


async def in_a_task_group(*calls: Awaitable[None]) -> None:
    async def run(call: Awaitable[None]) -> None:
        await call

    async with asyncio.TaskGroup() as group:
        for call in calls:
            group.create_task(run(call))


async def gathered(*calls: Awaitable[None]) -> None:
    await asyncio.gather(*calls, return_exceptions=True)


@pytest.mark.parametrize("cancelled", [False, True], ids=["failed", "cancelled"])
@pytest.mark.parametrize("run_together", [in_a_task_group, gathered])
async def test_the_advised_patterns_keep_the_lock_until_all_threads_have_returned(
    run_together: Callable[..., Awaitable[None]], cancelled: bool
) -> None:
    """One function ends, with an error or after the holder was cancelled, while the other is still working."""
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(3))
    all_started = threading.Barrier(3, timeout=PATIENCE)
    first_may_end = threading.Event()
    second_may_end = threading.Event()
    first_call_ended = asyncio.Event()
    states: list[LeaseState] = []

    def first() -> None:
        all_started.wait()
        first_may_end.wait(PATIENCE)
        if not cancelled:
            raise ValueError

    def second(held: AsyncGuard) -> None:
        all_started.wait()
        second_may_end.wait(PATIENCE)
        states.append(held.state)

    async def call_first(held: AsyncGuard) -> None:
        try:
            await held.to_thread(first)
        finally:
            first_call_ended.set()

    async def hold() -> None:
        async with AsyncLock(Sandbox().client(), "stock") as held:
            await run_together(call_first(held), held.to_thread(second, held))

    holder = asyncio.create_task(hold())
    await asyncio.to_thread(all_started.wait)
    if cancelled:
        holder.cancel()
        await turns()

    first_may_end.set()
    await first_call_ended.wait()
    await turns(20)
    assert not holder.done()

    second_may_end.set()
    await asyncio.gather(holder, return_exceptions=True)
    assert states == [LeaseState.HELD]
    assert holder.cancelled() == cancelled


async def test_stop_iteration_is_raised_as_a_runtime_error() -> None:
    """On Python 3.11, asyncio's own future refuses this exception, and then never finishes."""
    async with AsyncLock(Sandbox().client(), "stock") as held:
        with pytest.raises(RuntimeError, match="StopIteration"):
            await held.to_thread(iter(()).__next__)
