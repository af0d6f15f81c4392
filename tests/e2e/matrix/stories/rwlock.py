"""The read/write lock, acquired for writing."""

from tests.e2e.matrix.story import TTL, Exclusive, Stage


async def have(stage: Stage) -> None:
    """Acquire the write lock, and release it on request."""
    held = await stage.do(stage.client.rwlock(stage.name, ttl=TTL).write().acquire())
    stage.say("have")
    await stage.next_command()
    held.check()
    await stage.do(held.release())


STORY = Exclusive(have)
