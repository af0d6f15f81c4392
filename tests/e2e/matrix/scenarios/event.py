"""Waiting for an event that the test sets."""

import signal
from typing import Any

from tests.e2e.matrix.child import report
from tests.e2e.matrix.scenario import Scenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import resolve


async def wait(client: Any, name: str) -> None:
    """Wait until the event is set."""
    report("waiting")
    await resolve(client.event(name).wait())
    report("passed")


class EventScenario(Scenario):
    """One or two processes wait."""

    def _start_waiter(self) -> Subprocess:
        waiter = self.start(wait)
        waiter.wait_for("waiting")
        assert waiter.printed_at("passed") is None
        return waiter

    def _set_and_check(self, waiter: Subprocess) -> None:
        self.client.event(self.name).set()
        waiter.wait_for("passed")
        assert waiter.wait_for_exit() == 0, waiter.text
        assert len(self.keys()) == 1

    def holder_killed(self) -> None:
        """An event has no holder, so a waiter is killed instead."""
        first = self._start_waiter()
        second = self._start_waiter()
        first.kill()
        self._set_and_check(second)

    def server_restarted(self) -> None:
        waiter = self._start_waiter()
        self.restart_server()
        assert waiter.printed_at("passed") is None, "a restart does not set the event"
        self._set_and_check(waiter)

    def cancelled(self) -> None:
        first = self._start_waiter()
        second = self._start_waiter()
        first.signal(signal.SIGINT)
        assert first.wait_for_exit() != 0, first.text
        self._set_and_check(second)
