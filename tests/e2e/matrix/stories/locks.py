"""A lock on two names."""

from tests.e2e.matrix.story import TTL, Exclusive, Stage


async def have(stage: Stage) -> None:
    """Acquire both names, and release them on request."""
    held = await stage.do(stage.client.locks(f"{stage.name}/b", f"{stage.name}/a", ttl=TTL).acquire())
    stage.say("have")
    await stage.next_command()
    held.check()
    await stage.do(held.release())


STORY = Exclusive(have, waiting=3)
