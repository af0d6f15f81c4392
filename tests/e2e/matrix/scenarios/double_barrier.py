"""Two parties at a double barrier."""

import signal
from typing import Any

from tests.e2e.matrix.child import TTL, next_command, report
from tests.e2e.matrix.scenario import Scenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import resolve


async def enter_and_leave(client: Any, name: str) -> None:
    """Enter the barrier, and leave it on request."""
    barrier = client.double_barrier(name, 2, ttl=TTL)
    report("comes")
    await resolve(barrier.enter())
    report("in")

    await next_command()
    await resolve(barrier.leave())
    report("out")


class DoubleBarrierScenario(Scenario):
    """Two parties enter and leave together."""

    def _start_first(self) -> Subprocess:
        first = self.start(enter_and_leave)
        self.wait_for_keys(1)
        assert first.printed_at("in") is None
        return first

    def _start_second(self, first: Subprocess) -> Subprocess:
        second = self.start(enter_and_leave)
        for party in (first, second):
            party.wait_for("in")
        return second

    def _check_both_leave(self, first: Subprocess, second: Subprocess) -> None:
        # The first party removes its key, but must wait for the second.
        first.send_line("go")
        self.wait_for_keys(1)
        assert first.printed_at("out") is None

        second.send_line("go")
        for party in (first, second):
            party.wait_for("out")
            assert party.wait_for_exit() == 0, party.text
        self.wait_for_keys(0)

    def holder_killed(self) -> None:
        """If a party is killed inside the barrier, the other can leave."""
        first = self._start_first()
        self._start_second(first).kill()

        first.send_line("go")
        first.wait_for("out")
        assert first.wait_for_exit() == 0, first.text
        self.wait_for_keys(0)

    def server_restarted(self) -> None:
        first = self._start_first()
        self.restart_server()
        self._check_both_leave(first, self._start_second(first))

    def cancelled(self) -> None:
        """An interrupted party is not counted."""
        interrupted = self._start_first()
        interrupted.signal(signal.SIGINT)
        assert interrupted.wait_for_exit() != 0, interrupted.text
        self.wait_for_keys(0)

        first = self._start_first()
        self._check_both_leave(first, self._start_second(first))
