"""Work that runs in one process at a time."""

from typing import Any

from tests.e2e.matrix.child import TTL, next_command, report
from tests.e2e.matrix.scenario import ExclusiveScenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import as_async


async def hold(client: Any, name: str) -> None:
    """Enter the block, and leave it on request."""
    async with as_async(client.unique(name, on_conflict="wait", ttl=TTL)) as held:
        report("acquired")
        await next_command()
        held.check()


class UniqueScenario(ExclusiveScenario):
    def start_contender(self) -> Subprocess:
        return self.start(hold)
