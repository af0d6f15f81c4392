"""An election with one leader."""

from tests.e2e.matrix.story import TTL, Exclusive, Stage


async def have(stage: Stage) -> None:
    """Become the leader, report it, and resign on request."""
    election = stage.client.election(stage.name, ttl=TTL)
    leader = await stage.do(election.campaign("candidate"))
    await stage.do(leader.proclaim("leader"))
    stage.say("have")
    await stage.next_command()
    leader.check()
    await stage.do(leader.resign())


STORY = Exclusive(have)
