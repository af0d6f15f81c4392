"""Runs one asyncio row of the table."""

import asyncio
import contextlib
import signal
import sys
import threading

import coord
from tests.e2e.shutdown.combinations.common import CLEANUP, SHORT_WORK, cause_event, has_begun, has_happened, prepare
from tests.e2e.shutdown.notes import note

tasks = []  # the event loop alone does not keep a task alive


async def forever():
    await asyncio.sleep(600)


async def until_event():
    while not has_happened.is_set():  # noqa: ASYNC110  # another thread sets it
        await asyncio.sleep(0.02)


async def make(kind):
    """Return a worker, a leader or a periodic job that has not been started."""

    async def work(guard):
        if has_happened.is_set():
            note("again")
            return

        # `gather` gives the work a task of its own, which must survive too.
        try:
            has_begun.release()
            if row.event == "short" and kind != "leader":
                await until_event()
                await asyncio.gather(asyncio.sleep(SHORT_WORK))
                note(f"{kind} finished")
            else:
                await asyncio.gather(forever())
        finally:
            note(f"{kind} cleans")
            await asyncio.sleep(CLEANUP)
            await guard.put(kind, "saved")
            note(f"{kind} saved")

    if kind == "leader":
        return client.election("leader").leader_only(work)
    if kind == "periodic":
        return client.every("100ms", name="periodic", guard="guard")(work)
    await client.queue("worker").put(1)
    return client.queue("worker").consume(work, grace=row.allowance)


@contextlib.asynccontextmanager
async def cleanup(name):
    try:
        yield
    finally:
        note(f"{name} cleans")
        await asyncio.sleep(0.1)
        note(f"{name} saved")


async def running(work):
    await work.run()
    note("returned")


async def waiting(work):
    async with work.start() as handle, cleanup("inner"):
        await handle.wait()
        note("returned")


# --- the shapes of two kinds of work, which get a signal


async def run(first, second):
    async with first.start():
        await running(second)


async def start(first, second):
    async with first.start():
        await waiting(second)


async def bare(first, second):
    first.start()
    second.start()
    await forever()


async def group(first, second):
    async with asyncio.TaskGroup() as task_group:
        task_group.create_task(waiting(first))
        task_group.create_task(running(second))


async def gather(first, second):
    await asyncio.gather(running(first), running(second))


async def older(first, second):
    task = asyncio.create_task(running(second))
    async with first.start():
        await task


async def side(first, second):
    tasks.append(asyncio.create_task(running(second)))
    await waiting(first)


async def nested(first, second):
    async def lead(leader):
        await start(first, second)

    await running(client.election("outer").leader_only(lead))


async def uvicorn(first, second):
    from uvicorn import Config, Server

    async def app(scope, receive, send):
        await receive()
        coord.exit_on_sigterm()
        async with first.start(), second.start():
            await send({"type": "lifespan.startup.complete"})
            await receive()
        await send({"type": "lifespan.shutdown.complete"})

    await Server(Config(app, host="127.0.0.1", port=0, lifespan="on", log_level="error")).serve()
    await forever()  # uvicorn repeats the signal as it returns, which would interrupt a cleanup that began here


async def own_exit(first, second):
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    coord.exit_on_sigterm()
    await run(first, second)


SHAPES = {shape.__name__: shape for shape in (run, start, bare, group, gather, older, side, nested, uvicorn, own_exit)}


# --- the shapes of one kind of work, which loses the guard around it


async def stopping(work):
    handle = work.start()
    try:
        await forever()
    finally:
        await handle.stop()


async def in_group(work):
    async with asyncio.TaskGroup() as task_group:
        task_group.create_task(running(work))


SHAPES_IN_A_LOCK = {"run": running, "start": waiting, "group": in_group, "stop": stopping}


async def in_a_lock(work):
    holder = asyncio.current_task()

    async def lose(held):
        await until_event()
        if row.event == "stop_loss":
            holder.cancel()
            await asyncio.sleep(0.1)
        note("event")
        held.extend(0.01)

    with contextlib.suppress(coord.errors.LockLost, asyncio.CancelledError):
        async with client.lock("outer", max_hold=600) as held:
            tasks.append(asyncio.create_task(lose(held)))
            await SHAPES_IN_A_LOCK[row.shape](work)


async def in_a_leader(work):
    has_ended = asyncio.Event()

    async def lose(leader):
        await until_event()
        await client.delete(leader.key)

        # Without a write, the leader would notice only at its next renewal.
        note("event")
        with contextlib.suppress(coord.errors.LeadershipLost):
            await leader.put("too late")

    async def lead(leader):
        if has_ended.is_set():  # it is elected again
            return

        tasks.append(asyncio.create_task(lose(leader)))
        try:
            await running(work)
        finally:
            has_ended.set()

    async with client.election("outer").leader_only(lead).start():
        await has_ended.wait()


async def main():
    global client
    loop = asyncio.get_running_loop()

    def after_repetition():
        loop.call_soon_threadsafe(note, "repeated")  # by then, the main thread has handled the signal

    threading.Thread(target=cause_event, args=(row, after_repetition), daemon=True).start()

    async with coord.aio.connect("memory://") as client, cleanup("outer"):
        if row.shape == "led":
            await in_a_leader(await make(row.second))
        elif row.is_loss:
            await in_a_lock(await make(row.second))
        else:
            await SHAPES[row.shape](await make(row.first), await make(row.second))


if __name__ == "__main__":
    row = prepare()
    try:
        asyncio.run(main())
    finally:
        note("exit")
