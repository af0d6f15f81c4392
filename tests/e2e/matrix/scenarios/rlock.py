"""The reentrant lock, acquired twice."""

from typing import Any

from tests.e2e.matrix.child import TTL, next_command, report
from tests.e2e.matrix.scenario import ExclusiveScenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import resolve


async def hold(client: Any, name: str) -> None:
    """Acquire the lock twice, and release it fully on request."""
    lock = client.rlock(name, ttl=TTL)
    outer = await resolve(lock.acquire())
    inner = await resolve(lock.acquire())
    report("acquired")

    await next_command()
    inner.check()
    await resolve(inner.release())
    outer.check()
    await resolve(outer.release())


class RLockScenario(ExclusiveScenario):
    def start_contender(self) -> Subprocess:
        return self.start(hold)
