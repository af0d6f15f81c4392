"""An election with one leader."""

from typing import Any

from tests.e2e.matrix.child import TTL, next_command, report
from tests.e2e.matrix.scenario import ExclusiveScenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import resolve


async def hold(client: Any, name: str) -> None:
    """Become the leader, report it, and resign on request."""
    election = client.election(name, ttl=TTL)
    leader = await resolve(election.campaign("candidate"))
    await resolve(leader.proclaim("leader"))
    report("acquired")

    await next_command()
    leader.check()
    await resolve(leader.resign())


class ElectionScenario(ExclusiveScenario):
    def start_contender(self) -> Subprocess:
        return self.start(hold)
