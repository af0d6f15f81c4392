"""Programs whose server does not answer. They cannot save anything, but must clean up and exit."""

import asyncio

import coord
from tests.e2e.shutdown.programs.parts import (
    cleanup,
    forever,
    is_leading,
    lead,
    leader,
    leader_and_worker,
    program,
    ready,
    send,
    spawn,
    wait_for_sigterm,
)


@program("cleanup", seconds=40, outage="at the signal")
async def an_outage_with_blocks():
    async with cleanup(), leader_and_worker():
        await forever()


@program("cleanup", seconds=40, outage="at the signal")
async def an_outage_with_runs_in_a_clients_block():
    async with cleanup(), coord.aio.connect() as client:
        await client.queue("q").put(1)
        await asyncio.gather(client.queue("q").consume(send).run(), client.election("x").leader_only(lead).run())


@program("cleanup", seconds=40, outage="at the signal")
async def an_outage_with_a_lock_in_a_task():
    async def hold():
        async with cleanup(), coord.aio.lock("y"):
            await is_leading.wait()
            await wait_for_sigterm()

    spawn(hold())
    spawn(leader().run())
    await forever()


@program("cleanup", outage="at the start")
async def an_outage_from_the_start():
    asyncio.get_running_loop().call_later(1, ready)
    async with cleanup(), leader().start(), coord.aio.every("1s", name="p")(forever).start():
        await coord.aio.queue("q").consume(send).run()
