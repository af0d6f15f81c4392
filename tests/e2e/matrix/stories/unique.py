"""Work that runs in one process at a time."""

from tests.e2e.matrix.story import TTL, Exclusive, Stage


async def have(stage: Stage) -> None:
    unique = stage.client.unique(stage.name, on_conflict="wait", ttl=TTL)
    enter = getattr(unique, "__enter__", None) or unique.__aenter__
    leave = getattr(unique, "__exit__", None) or unique.__aexit__
    held = await stage.do(enter())
    stage.say("have")
    await stage.next_command()
    held.check()
    await stage.do(leave(None, None, None))


STORY = Exclusive(have)
