"""A semaphore with one permit."""

from tests.e2e.matrix.story import TTL, Exclusive, Stage


async def have(stage: Stage) -> None:
    """Acquire the permit, and release it on request."""
    held = await stage.do(stage.client.semaphore(stage.name, 1, ttl=TTL).acquire())
    stage.say("have")
    await stage.next_command()
    held.check()
    await stage.do(held.release())


STORY = Exclusive(have)
