"""Waiting for a latch that processes count down."""

import signal
from typing import Any

from tests.e2e.matrix.child import next_command, report
from tests.e2e.matrix.scenario import Scenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import resolve

COUNT = 2


async def wait(client: Any, name: str) -> None:
    """Wait for the latch."""
    report("waiting")
    await resolve(client.latch(name, COUNT).wait())
    report("passed")


async def count_down(client: Any, name: str) -> None:
    """Count down, and exit on request."""
    left = await resolve(client.latch(name, COUNT).count_down())
    report(f"left {left}")
    await next_command()


class LatchScenario(Scenario):
    """One process waits while two count down."""

    def _start_waiter(self) -> Subprocess:
        waiter = self.start(wait)
        waiter.wait_for("waiting")
        return waiter

    def _count_down(self, left: int) -> Subprocess:
        counter = self.start(count_down)
        counter.wait_for(f"left {left}")
        return counter

    def _check_last_count_releases(self, waiter: Subprocess) -> None:
        assert waiter.printed_at("passed") is None

        self._count_down(0).kill()
        waiter.wait_for("passed")
        assert waiter.wait_for_exit() == 0, waiter.text
        self.wait_for_keys(2)

    def holder_killed(self) -> None:
        """The count-down of a killed process still counts."""
        waiter = self._start_waiter()
        self._count_down(1).kill()
        self._check_last_count_releases(waiter)

    def server_restarted(self) -> None:
        waiter = self._start_waiter()
        counter = self._count_down(1)

        self.restart_server()
        counter.send_line("go")
        self._check_last_count_releases(waiter)

    def cancelled(self) -> None:
        first = self._start_waiter()
        second = self._start_waiter()

        first.signal(signal.SIGINT)
        assert first.wait_for_exit() != 0, first.text

        self._count_down(1).send_line("go")
        self._check_last_count_releases(second)
