"""The lock."""

from tests.e2e.matrix.story import TTL, Exclusive, Stage


async def have(stage: Stage) -> None:
    held = await stage.do(stage.client.lock(stage.name, ttl=TTL).acquire())
    stage.say("have")
    await stage.next_command()
    held.check()
    await stage.do(held.release())


STORY = Exclusive(have)
