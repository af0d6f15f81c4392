"""Processes that increment one key, exactly once per call."""

import signal
from typing import Any

from coord._core.coroutines import run_blocking
from tests.e2e.matrix.child import next_command, report
from tests.e2e.matrix.scenario import Scenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import on_loop, resolve


def incremented(found: Any) -> str:
    return str(int(found.text if found else "0") + 1)


async def increment(client: Any, name: str) -> None:
    """Increment on request, or hang in the middle of a transaction if instructed to."""
    while command := await next_command():

        def blocking(txn: Any, command: str = command) -> str:
            written = incremented(txn.get(name))
            if command == "hang":
                report("hangs")
                run_blocking(next_command())  # blocks forever
            txn.put(name, written)
            return written

        async def awaited(txn: Any, command: str = command) -> str:
            written = incremented(await txn.get(name))
            if command == "hang":
                report("hangs")
                await next_command()
            txn.put(name, written)
            return written

        work = awaited if on_loop() else blocking
        written = await resolve(client.stm(work, timeout=60))
        report(f"made it {written}")


class StmScenario(Scenario):
    """Two processes increment a key alternately."""

    def _check_increments_to(self, child: Subprocess, number: int) -> None:
        child.send_line("add")
        child.wait_for(f"made it {number}")

    def _stop(self, child: Subprocess) -> None:
        child.send_line("")
        assert child.wait_for_exit() == 0, child.text

    def _start_hanging(self) -> Subprocess:
        child = self.start(increment)
        child.send_line("hang")
        child.wait_for("hangs")
        return child

    def holder_killed(self) -> None:
        """A process killed during a transaction writes nothing and blocks no other process."""
        hanging = self._start_hanging()
        other = self.start(increment)
        self._check_increments_to(other, 1)

        hanging.kill()
        self._check_increments_to(other, 2)
        self._stop(other)

    def server_restarted(self) -> None:
        child = self.start(increment)
        self._check_increments_to(child, 1)

        self.restart_server()
        self._check_increments_to(child, 2)
        self._stop(child)

    def cancelled(self) -> None:
        """A process is interrupted in the middle of a transaction."""
        hanging = self._start_hanging()
        other = self.start(increment)

        hanging.signal(signal.SIGINT)
        assert hanging.wait_for_exit() != 0, hanging.text

        self._check_increments_to(other, 1)
        self._stop(other)
