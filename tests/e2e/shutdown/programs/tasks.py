"""Programs that start, cancel and await tasks of their own, or take long to clean up."""

import asyncio
import contextlib
import sys

import coord
from tests.e2e.shutdown.notes import note
from tests.e2e.shutdown.programs.parts import (
    block_until_signalled,
    cleanup,
    forever,
    lead,
    leader,
    leader_and_worker,
    program,
    ready,
    send,
    signalled,
    spawn,
    spawned,
    wait_for_sigterm,
    worker,
    wrong,
)


def other_tasks():
    return asyncio.all_tasks() - {asyncio.current_task()}


# --- the main task


@program("leader", "job")
async def main_waits_beside_two_runs():
    spawn((await worker()).run())
    spawn(leader().run())
    await forever()


@program("cleanup", seconds=2.5)
async def main_gathers_tasks_that_a_task_keeps_starting():
    async def accept():
        while True:
            spawn(forever())
            await asyncio.sleep(0.02)

    spawn(accept())
    async with cleanup():
        try:
            await wait_for_sigterm()
        finally:
            await asyncio.sleep(0.1)
            await asyncio.gather(*spawned, return_exceptions=True)


@program("job")
async def main_cancels_all_tasks():
    spawn((await worker()).run())
    try:
        await forever()
    finally:
        tasks = other_tasks()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@program("cleanup", seconds=2.5)
async def main_waits_for_all_tasks():
    spawn(forever())
    async with cleanup():
        try:
            await wait_for_sigterm()
        finally:
            await asyncio.gather(*other_tasks(), return_exceptions=True)


@program("leader", "cleanup")
async def main_uncancels_itself_and_cleans_up_in_tasks():
    async with leader().start():
        task = spawn(forever())
        try:
            await wait_for_sigterm()
        except asyncio.CancelledError:
            asyncio.current_task().uncancel()

        await asyncio.gather(asyncio.sleep(1), asyncio.wait([task]))
        note("cleanup")


@program(statuses=(0,))
async def main_exits_by_itself():
    try:
        await wait_for_sigterm()
    finally:
        sys.exit(0)


@program(statuses=(0,))
async def main_exits_by_itself_in_a_busy_workers_block():
    async with (await worker()).start():
        try:
            await forever()
        finally:
            sys.exit(0)


@program("leader", "job", "child ended with -15")
async def main_runs_a_subprocess():
    child = await asyncio.create_subprocess_exec(sys.executable, "-c", "import time; time.sleep(90)")
    async with leader_and_worker():
        try:
            await child.wait()
        finally:
            child.terminate()
            note(f"child ended with {await child.wait()}")


@program("cleanup")
async def main_is_still_starting():
    ready()
    block_until_signalled()
    async with cleanup(), leader().start():
        await forever()


# --- other tasks


@program(statuses=(5,))
async def a_task_exits_by_itself():
    async def serve():
        try:
            await wait_for_sigterm()
        finally:
            sys.exit(5)

    spawn(serve())
    async with cleanup(seconds=0.5):
        await forever()


@program("job", seconds=6)
async def a_task_is_in_the_middle_of_a_timeout_when_the_job_ends():
    async def poll():
        await signalled()
        await asyncio.sleep(1)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0), cleanup("timeout", 1.5):
                await forever()
        await forever()

    spawn(poll())
    async with (await worker()).start():
        await forever()


@program("cleanup")
async def a_task_would_start_a_worker_after_the_signal():
    async def start_later():
        await signalled()
        await asyncio.sleep(0.3)
        wrong("the task went on")
        await (await worker()).run()

    spawn(start_later())
    async with cleanup(seconds=1):
        await wait_for_sigterm()


@program("deregistered")
async def the_cleanup_in_a_gathered_workers_block_does_not_wait_for_the_job():
    has_finished = asyncio.Event()

    async def handle(job):
        await send(job)
        has_finished.set()

    async def consume():
        async with (await worker(handle)).start():
            try:
                await forever()
            finally:
                if has_finished.is_set():
                    wrong("the cleanup came after the job")
                note("deregistered")

    await asyncio.gather(consume(), forever())


@program("leader", "job", "closed")
async def a_task_of_a_group_cleans_up_around_a_leaders_run():
    async def lead_with_a_pool():
        async with cleanup("closed", 0.05):
            await leader().run()

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(lead_with_a_pool())
        async with (await worker()).start(), cleanup(seconds=0.5):
            await forever()


# --- a worker's block awaits a task that is older than the block


async def await_in_a_workers_block(coroutine):
    task = spawn(coroutine)
    async with cleanup(), (await worker()).start():
        await task


async def idle_in_block(work):
    async with work.start():
        await forever()


@program("leader", "job", "cleanup")
async def an_older_task_has_a_leaders_block():
    await await_in_a_workers_block(idle_in_block(leader(lead)))


@program("job", "cleanup")
async def an_older_task_has_an_idle_workers_block():
    await await_in_a_workers_block(idle_in_block(coord.aio.queue("other").consume(forever)))


@program("job", "cleanup")
async def an_older_task_runs_an_idle_periodic_job():
    await await_in_a_workers_block(coord.aio.every("1000d", name="report").run(forever))


# --- long cleanups


@program("rolled back", seconds=6)
async def a_cancelled_job_rolls_back_for_three_seconds():
    async def handle(job):
        async with cleanup("rolled back", 3):
            await wait_for_sigterm()

    await (await worker(handle, grace=0.5)).run()


@program("cleanup", seconds=13)
async def main_holds_a_lock_through_a_long_cleanup():
    async with coord.aio.lock("x", ttl=3) as held:
        try:
            await wait_for_sigterm()
        finally:
            await asyncio.sleep(10)
            await held.put("k", "v")
            note("cleanup")


@program("cleanup", "drained", seconds=37)
async def main_and_a_gathered_task_clean_up_for_33_seconds():
    async def drain():
        async with cleanup("drained", 33):
            await wait_for_sigterm()

    async with cleanup(seconds=33):
        await asyncio.gather(drain(), forever())


@program("uploaded", seconds=32)
async def a_leaders_run_cleans_up_for_28_seconds():
    async def upload(leadership):
        async with cleanup("uploaded", 28):
            await wait_for_sigterm()

    await leader(upload).run()


# --- code that does not end when it is cancelled


@program(seconds=35)
async def a_leader_swallows_two_cancellations():
    async def carry_on(leadership):
        ready()
        for _ in range(3):
            with contextlib.suppress(asyncio.CancelledError):
                await forever()

    async with coord.aio.connect() as client:
        client.election("x").leader_only(carry_on).start()
        await forever()


@program("job", "cleanup", seconds=35)
async def a_cleanup_hangs_in_a_workers_block():
    async with cleanup(), (await worker()).start():
        try:
            await forever()
        finally:
            await forever()


@program("leader", seconds=35)
async def a_task_swallows_one_cancellation():
    async def poll():
        with contextlib.suppress(asyncio.CancelledError):
            await forever()
        await forever()

    task = spawn(poll())
    async with leader().start():
        try:
            await wait_for_sigterm()
        finally:
            await asyncio.sleep(0.05)
            task.cancel()
            await asyncio.wait([task])
