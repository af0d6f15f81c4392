"""Programs that run their event loop in different ways, or have none."""

import asyncio
import contextlib
import signal
import sys
import threading
import time

import coord
from tests.e2e.shutdown.notes import note
from tests.e2e.shutdown.programs.parts import (
    block_forever,
    blocking_leader_and_worker,
    cleanup,
    forever,
    is_leading,
    leader,
    leader_and_worker,
    program,
    ready,
    spawn,
    spawned,
    wait_for_sigterm,
    worker,
    wrong,
)


async def blocks():
    async with cleanup(), leader_and_worker():
        await forever()


@program("leader", "job", "cleanup")
async def asyncio_run():
    await blocks()


@program("leader", "job", "cleanup")
def uvloop_run():
    import uvloop

    coord.exit_on_sigterm()
    uvloop.run(blocks())


@program("leader", "job", "cleanup")
async def eager_tasks():
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    await blocks()


@program("leader", "job", "cleanup")
def anyio_run():
    import anyio

    coord.exit_on_sigterm()
    anyio.run(blocks)


@program("job", "cleanup")
def an_anyio_task_group():
    import anyio

    async def main():
        async with cleanup(), anyio.create_task_group() as tasks:
            tasks.start_soon((await worker()).run)
            tasks.start_soon(forever)

    coord.exit_on_sigterm()
    anyio.run(main)


# --- asyncio.Runner


@program("leader", "job", "cleanup")
def a_runner_is_used_twice():
    coord.exit_on_sigterm()
    with asyncio.Runner() as runner:
        runner.run(asyncio.sleep(0))
        runner.run(blocks())
        wrong("the program went on")


@program("leader", "closed")
def a_runners_second_run_cleans_up():
    handles = []

    async def main():
        handles.append(leader().start())
        await wait_for_sigterm()

    async def close():
        await handles[0].stop()
        note("closed")

    coord.exit_on_sigterm()
    with asyncio.Runner() as runner:
        try:
            runner.run(main())
        finally:
            runner.run(close())


@program("flushed")
def a_runners_second_run_needs_a_task_of_the_first():
    lines = asyncio.Queue()

    async def write():
        while True:
            note(await lines.get())
            lines.task_done()

    async def main():
        spawn(write())
        await wait_for_sigterm()

    async def flush():
        lines.put_nowait("flushed")
        await lines.join()

    coord.exit_on_sigterm()
    with asyncio.Runner() as runner:
        try:
            runner.run(main())
        finally:
            runner.run(flush())


@program("leader")
def the_signal_comes_between_two_runs_of_a_runner():
    async def main():
        leader().start()
        await is_leading.wait()

    coord.exit_on_sigterm()
    with asyncio.Runner() as runner:
        runner.run(main())
        ready()
        block_forever()


# --- a loop in another thread


@program("leader", "job", "left")
def blocks_in_another_thread():
    stop = threading.Event()

    async def main():
        async with leader_and_worker():
            await asyncio.to_thread(stop.wait)

    coord.exit_on_sigterm()
    thread = threading.Thread(target=asyncio.run, args=[main()])
    thread.start()
    try:
        block_forever()
    finally:
        stop.set()
        thread.join()


@program("job", "returned")
def a_run_in_another_thread():
    async def main():
        await (await worker()).run()
        note("returned")

    coord.exit_on_sigterm()
    threading.Thread(target=asyncio.run, args=[main()]).start()
    block_forever()


# --- a loop that nothing shuts down


@program("job")
def run_forever():
    coord.exit_on_sigterm()
    loop = asyncio.new_event_loop()
    spawned.append(loop.create_task(blocks()))
    loop.run_forever()


@program()
def run_until_complete_while_main_survives_cancellations():
    async def main():
        ready()
        while True:
            with contextlib.suppress(asyncio.CancelledError):  # a newer request cancels this one
                await spawn(asyncio.sleep(1))

    coord.exit_on_sigterm()
    asyncio.new_event_loop().run_until_complete(main())


@program("drained")
def run_until_complete_and_then_drain():
    stop = asyncio.Event()

    async def main():
        ready()
        await stop.wait()
        note("drained")

    coord.exit_on_sigterm()
    loop = asyncio.new_event_loop()
    task = loop.create_task(main())
    try:
        loop.run_until_complete(task)
    finally:
        stop.set()
        loop.run_until_complete(task)


# --- no loop


@program("leader", "job")
def a_blocking_run_inside_a_leaders_block():
    leading, working = blocking_leader_and_worker()
    with leading.start():
        working.run()


@program("leader", "job", statuses=(3,))
def a_blocking_run_under_a_handler_that_exits():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))
    a_blocking_run_inside_a_leaders_block()


@program("led", statuses=(0,))
def a_handler_that_sets_a_flag_decides_when_a_blocking_leader_stops():
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    coord.exit_on_sigterm()

    def lead(leadership):
        ready()
        leadership.ended.wait()

    with coord.election("x").leader_only(lead).start() as handle:
        while not stop.is_set():
            time.sleep(0.1)
        time.sleep(0.5)
        if handle.running:
            note("led")
