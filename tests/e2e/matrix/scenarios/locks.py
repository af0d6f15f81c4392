"""A lock on two names."""

from typing import Any

from tests.e2e.matrix.child import TTL, next_command, report
from tests.e2e.matrix.scenario import ExclusiveScenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import resolve


async def hold(client: Any, name: str) -> None:
    """Acquire both names, and release them on request."""
    held = await resolve(client.locks(f"{name}/b", f"{name}/a", ttl=TTL).acquire())
    report("acquired")

    await next_command()
    held.check()
    await resolve(held.release())


class LocksScenario(ExclusiveScenario):
    keys_with_one_waiter = 3  # the holder has two keys, and the waiter one

    def start_contender(self) -> Subprocess:
        return self.start(hold)
