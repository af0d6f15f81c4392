"""Programs whose work needs something that the program closes as it ends: an HTTP client, a pool or coord's client."""

import asyncio
import contextlib

import coord
from tests.e2e.shutdown.notes import note
from tests.e2e.shutdown.programs.parts import (
    HOST,
    cleanup,
    forever,
    lead,
    port,
    program,
    ready,
    signalled,
    spawn,
    wait_for_sigterm,
    wait_in_block,
    worker,
    wrong,
)

# --- an HTTP client


async def respond(reader, writer):
    with contextlib.suppress(OSError, EOFError, asyncio.CancelledError):
        while await reader.readuntil(b"\r\n\r\n"):
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
    writer.close()


async def http_client():
    """Start a web service, and return a client of it. `post` fails once that client's block has ended."""
    import httpx

    global service, http
    service = await asyncio.start_server(respond, HOST, port())
    http = httpx.AsyncClient(base_url=f"http://{HOST}:{port()}", trust_env=False)
    return http


async def post(*_):
    await asyncio.sleep(0.5)
    ready()
    await signalled()
    await asyncio.sleep(1)
    await http.get("/")
    note("job")


def periodic_post():
    return coord.aio.every("100ms", name="p")(post)


@program("job")
async def an_http_client_around_a_gathered_run():
    async with await http_client():
        await asyncio.gather((await worker(post)).run(), forever())


@program("job")
async def an_http_client_around_a_run_in_a_task():
    async with await http_client():
        spawn((await worker(post)).run())
        await forever()


@program("job")
async def an_http_client_around_a_start_without_a_block():
    async with await http_client():
        (await worker(post)).start()
        await forever()


@program("job")
async def an_http_client_around_a_gathered_block():
    async with await http_client():
        await asyncio.gather(wait_in_block(await worker(post)), forever())


@program("job")
async def an_http_client_around_a_block_in_a_task_group():
    async with await http_client(), asyncio.TaskGroup() as tasks:
        tasks.create_task(wait_in_block(await worker(post)))


@program("job")
async def an_http_client_around_a_gathered_periodic_job():
    async with await http_client():
        await asyncio.gather(periodic_post().run(), forever())


@program("job")
async def an_http_client_inside_a_periodic_jobs_block():
    client = await http_client()
    async with periodic_post().start(), client:
        await forever()


# --- a pool


@program()
async def a_task_takes_jobs_while_main_closes_its_pool():
    is_closed = asyncio.Event()

    async def consume():
        async for job in coord.aio.queue("q"):
            async with job:
                if is_closed.is_set():
                    wrong("a job used the closed pool")
                await asyncio.sleep(0.05)

    for number in range(100):
        await coord.aio.queue("q").put(number)

    spawn(consume())
    try:
        await wait_for_sigterm()
    finally:
        is_closed.set()
        await asyncio.sleep(0.5)


# --- coord's client


@program("saved", "cleanup", seconds=6)
async def a_task_holds_a_lock_while_main_closes_the_client():
    async def hold(client):
        async with client.lock("x") as held:
            try:
                await wait_for_sigterm()
            finally:
                await held.put("k", "v")
                note("saved")

    async with coord.aio.connect() as client, cleanup(seconds=2):
        spawn(hold(client))
        await forever()


@program("leader", "cleanup", seconds=6)
async def a_task_calls_a_leaders_function_while_main_closes_the_client():
    async with coord.aio.connect() as client, cleanup(seconds=2):
        spawn(client.election("x").leader_only(lead)())
        await wait_for_sigterm()


@program(seconds=10)
async def a_leaders_cleanup_waits_for_the_end_of_its_client():
    is_closed = asyncio.Event()

    async def follow(leadership):
        try:
            await wait_for_sigterm()
        finally:
            await is_closed.wait()

    try:
        async with coord.aio.connect() as client:
            spawn(client.election("x").leader_only(follow).run())
            await forever()
    finally:
        is_closed.set()
