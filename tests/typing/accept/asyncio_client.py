"""Typical usage of the asyncio client."""

from typing import assert_type

import coord
from coord import aio
from coord.recipes.election.candidates import Leader
from coord.recipes.election.leadership import AsyncLeadership
from coord.recipes.membership.party import PartyMember


async def work() -> None:
    async with aio.connect("memory://", namespace="/app", timeout=2.0) as client:
        await client.put("key", "value")
        found = await client.get("key")
        assert_type(found, coord.KeyValue | None)

        @client.lock("user/{user_id}", timeout=1)
        async def locked(user_id: int) -> str:
            return str(user_id)

        assert_type(await locked(7), str)
        async with client.lock("stock", ttl=5, timeout=1) as held:
            assert_type(held.fence, int)
            held.check()
    async with aio.party("workers").join({"role": "x"}) as me:
        assert_type(me.member.id, str)
    assert_type(await aio.topic("news").publish("x"), int)
    async for message in aio.topic("news").subscribe():
        assert_type(message.value, bytes)
    async with aio.progress("import", total=3, part="all") as share:
        share.report(1.5)
    assert_type((await aio.progress("import").status()).done, float)
    async for event in aio.monitor("workers").changes():
        assert_type(event.member, PartyMember)
    async with aio.queue("mail").take() as job:
        assert_type(job.attempts, int)
    taken = await aio.queue("mail").take(timeout=0)
    await taken.ack()
    async for each in aio.queue("mail"):
        await each.nack()
    async with aio.lock("/my-lock"):
        pass
    async with aio.cache("app/", prefix=True) as cached:
        assert_type(await cached.get("app/a"), coord.KeyValue | None)
        async for change in cached.changes():
            assert_type(change.key, bytes)
    assert_type(await aio.barrier("step", 1).wait(timeout=1), int)
    election = aio.election("cron")
    async with election.lead("me") as leader:
        assert_type(leader.term, int)
        await leader.proclaim("still me")
    async for leading in election.observe():
        assert_type(leading, Leader | None)
    async for transition in election.transitions():
        assert_type(transition.leader, AsyncLeadership | None)

    @election.leader_only
    async def nightly(leads: AsyncLeadership, day: int) -> str:
        return f"{leads.term} {day}"

    assert_type(await nightly(7), str)
