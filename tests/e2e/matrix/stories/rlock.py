"""The reentrant lock, acquired twice."""

from tests.e2e.matrix.story import TTL, Exclusive, Stage


async def have(stage: Stage) -> None:
    """Acquire the lock twice, and release it fully on request."""
    lock = stage.client.rlock(stage.name, ttl=TTL)
    outer = await stage.do(lock.acquire())
    inner = await stage.do(lock.acquire())
    stage.say("have")
    await stage.next_command()
    inner.check()
    await stage.do(inner.release())
    outer.check()
    await stage.do(outer.release())


STORY = Exclusive(have)
