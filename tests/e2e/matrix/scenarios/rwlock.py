"""The read/write lock, acquired for writing."""

from typing import Any

from tests.e2e.matrix.child import TTL, next_command, report
from tests.e2e.matrix.scenario import ExclusiveScenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import resolve


async def hold(client: Any, name: str) -> None:
    """Acquire the write lock, and release it on request."""
    held = await resolve(client.rwlock(name, ttl=TTL).write().acquire())
    report("acquired")

    await next_command()
    held.check()
    await resolve(held.release())


class RWLockScenario(ExclusiveScenario):
    def start_contender(self) -> Subprocess:
        return self.start(hold)
