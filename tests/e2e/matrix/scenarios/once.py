"""A job that one of several processes runs."""

import signal
from typing import Any

from coord.errors import AlreadyDone
from tests.e2e.matrix.child import TTL, next_command, report
from tests.e2e.matrix.scenario import Scenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import on_loop, resolve


async def run_once(client: Any, name: str) -> None:
    """Run the job on request, unless it is already done."""
    try:
        attempt = await resolve(client.once(name, ttl=TTL).begin())
    except AlreadyDone as done:
        report(f"done as {done.result}")
        return

    # Leaving the attempt's block records the result.
    report("acquired")
    attempt.result = await next_command()
    leave = attempt.__aexit__ if on_loop() else attempt.__exit__
    await resolve(leave(None, None, None))
    report("finished")


class OnceScenario(Scenario):
    """One process runs the job while another waits for it."""

    def _start_runner_and_waiter(self) -> tuple[Subprocess, Subprocess]:
        runner = self.start(run_once)
        runner.wait_for("acquired")

        waiter = self.start(run_once)
        self.wait_for_keys(3)  # the record and two queue entries
        assert waiter.printed_at("acquired") is None
        return runner, waiter

    def _check_sees_result(self, waiter: Subprocess, result: str) -> None:
        waiter.wait_for(f"done as {result}")
        assert waiter.wait_for_exit() == 0, waiter.text
        self.wait_for_keys(1)

    def _finish_job(self, runner: Subprocess, result: str) -> None:
        runner.send_line(result)
        runner.wait_for("finished")
        assert runner.wait_for_exit() == 0, runner.text

    def holder_killed(self) -> None:
        """The waiting process reruns the job."""
        runner, waiter = self._start_runner_and_waiter()

        runner.kill()
        waiter.wait_for("acquired")

        self._finish_job(waiter, "two")
        self._check_sees_result(self.start(run_once), "two")

    def server_restarted(self) -> None:
        runner, waiter = self._start_runner_and_waiter()

        self.restart_server()
        assert waiter.printed_at("acquired") is None, "the job ran in two processes"

        self._finish_job(runner, "one")
        self._check_sees_result(waiter, "one")

    def cancelled(self) -> None:
        runner, waiter = self._start_runner_and_waiter()

        waiter.signal(signal.SIGINT)
        assert waiter.wait_for_exit() != 0, waiter.text
        self.wait_for_keys(2)

        self._finish_job(runner, "one")
        self._check_sees_result(self.start(run_once), "one")
