"""Processes that share a rate limit."""

import signal
from typing import Any

from tests.e2e.matrix.child import next_command, report
from tests.e2e.matrix.scenario import Scenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import resolve
from tests.support.waiting import until

RATE = 3


def limit(client: Any, name: str) -> Any:
    return client.rate_limit(name, RATE, per="100h")


async def take_tokens(client: Any, name: str) -> None:
    """Acquire a token on request, waiting if necessary."""
    calls = limit(client, name)
    report("ready")

    command = await next_command()
    while command != "go":
        if command == "wait":
            report("waits")
            await resolve(calls.acquire())
        report(f"{command}: {await resolve(calls.try_acquire())}")
        command = await next_command()


class RateLimitScenario(Scenario):
    """Three tokens for two processes, and no more for a day."""

    def _start_two_and_take_one(self) -> tuple[Subprocess, Subprocess]:
        both = self.start(take_tokens), self.start(take_tokens)
        for child in both:
            child.wait_for("ready")
        self._check_try_acquire(both[0], "first", True)
        return both

    def _check_try_acquire(self, child: Subprocess, command: str, expected: bool) -> None:
        child.send_line(command)
        child.wait_for(f"{command}: {expected}")

    def _check_used_up(self, *children: Subprocess) -> None:
        assert not limit(self.client, self.name).try_acquire()
        for child in children:
            self._check_try_acquire(child, "last", False)
            child.send_line("go")
            assert child.wait_for_exit() == 0, child.text

        until(lambda: not self.keys(f"coord/rate-limits/{self.name}/line/"), "no waiters")

    def holder_killed(self) -> None:
        """The tokens of a killed process are not returned."""
        first, second = self._start_two_and_take_one()
        first.kill()
        self._check_try_acquire(second, "second", True)
        self._check_try_acquire(second, "third", True)
        self._check_used_up(second)

    def server_restarted(self) -> None:
        first, second = self._start_two_and_take_one()

        self.restart_server()
        self._check_try_acquire(second, "second", True)
        self._check_try_acquire(first, "third", True)
        self._check_used_up(first, second)

    def cancelled(self) -> None:
        """A long wait can be interrupted."""
        first, second = self._start_two_and_take_one()
        self._check_try_acquire(second, "second", True)
        self._check_try_acquire(second, "third", True)

        first.send_line("wait")
        first.wait_for("waits")
        first.signal(signal.SIGINT)
        assert first.wait_for_exit() != 0, first.text

        self._check_used_up(second)
