"""A semaphore with one permit."""

from typing import Any

from tests.e2e.matrix.child import TTL, next_command, report
from tests.e2e.matrix.scenario import ExclusiveScenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import resolve


async def hold(client: Any, name: str) -> None:
    """Acquire the permit, and release it on request."""
    held = await resolve(client.semaphore(name, 1, ttl=TTL).acquire())
    report("acquired")

    await next_command()
    held.check()
    await resolve(held.release())


class SemaphoreScenario(ExclusiveScenario):
    def start_contender(self) -> Subprocess:
        return self.start(hold)
