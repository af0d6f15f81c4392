"""Processes that increment one counter."""

import signal
from typing import Any

from tests.e2e.matrix.child import next_command, report
from tests.e2e.matrix.scenario import Scenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import resolve


async def increment(client: Any, name: str) -> None:
    """Increment the counter 20 times, and then once for each "more", reporting the new value."""
    counter = client.counter(name)
    for _ in range(20):
        await resolve(counter.add())
    report("counted")

    command = await next_command()
    while command == "more":
        report(f"became {await resolve(counter.add())}")
        command = await next_command()


class CounterScenario(Scenario):
    """Two processes increment a counter."""

    def _start_two(self) -> tuple[Subprocess, Subprocess]:
        both = self.start(increment), self.start(increment)
        for child in both:
            child.wait_for("counted")
        assert self.client.counter(self.name).get() == 40
        return both

    def _check_increments_to(self, child: Subprocess, value: int) -> None:
        child.send_line("more")
        child.wait_for(f"became {value}")

    def _stop(self, *children: Subprocess) -> None:
        for child in children:
            child.send_line("go")
            assert child.wait_for_exit() == 0, child.text

    def holder_killed(self) -> None:
        """The increments of a killed process remain."""
        first, second = self._start_two()
        first.kill()
        self._check_increments_to(second, 41)
        self._stop(second)

    def server_restarted(self) -> None:
        first, second = self._start_two()
        self.restart_server()
        self._check_increments_to(first, 41)
        self._check_increments_to(second, 42)
        self._stop(first, second)

    def cancelled(self) -> None:
        first, second = self._start_two()

        first.signal(signal.SIGINT)
        assert first.wait_for_exit() != 0, first.text

        self._check_increments_to(second, 41)
        self._stop(second)
