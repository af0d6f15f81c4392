"""A periodic job that one of several processes runs."""

import signal
from typing import Any

from tests.e2e.matrix.child import TTL, next_command, report
from tests.e2e.matrix.scenario import Scenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import on_loop, resolve
from tests.support.waiting import until


async def run_job(client: Any, name: str) -> None:
    """Participate until instructed to stop."""

    async def report_run() -> None:
        report("ran")

    def report_run_blocking() -> None:
        report("ran")

    job = client.every(0.2, name=name, ttl=TTL, keep=5)
    report("takes part")
    handle = job.start(report_run if on_loop() else report_run_blocking)
    try:
        await next_command()
    finally:
        await resolve(handle.stop())


class EveryScenario(Scenario):
    """One process runs the job while another stands by."""

    def _contenders(self) -> list[bytes]:
        return self.keys(f"coord/every/{self.name}/line/")

    def _runs(self) -> list[bytes]:
        """Return the keys of the recorded runs, oldest first. The job keeps five."""
        return self.keys(f"coord/every/{self.name}/runs/")

    def _start_runner_and_standby(self) -> tuple[Subprocess, Subprocess]:
        runner = self.start(run_job)
        runner.wait_for("ran")

        standby = self.start(run_job)
        until(lambda: len(self._contenders()) == 2, "two contenders")
        return runner, standby

    def _wait_for_next_run(self) -> None:
        newest = self._runs()[-1]
        until(lambda: self._runs()[-1] > newest, "another run")

    def _stop(self, child: Subprocess) -> None:
        child.send_line("go")
        assert child.wait_for_exit() == 0, child.text

    def _stop_and_check_keys(self, *children: Subprocess) -> None:
        for child in children:
            self._stop(child)

        until(lambda: not self._contenders(), "no contenders")
        assert len(self._runs()) == 5
        assert len(self.keys()) == 5 + 1, "only the runs and the schedule remain"

    def holder_killed(self) -> None:
        """The other process takes over when the lease expires."""
        runner, standby = self._start_runner_and_standby()

        runner.kill()
        standby.wait_for("ran")
        self._wait_for_next_run()

        until(lambda: len(self._runs()) == 5, "five runs")
        self._stop_and_check_keys(standby)

    def server_restarted(self) -> None:
        runner, standby = self._start_runner_and_standby()

        self.restart_server()
        self._wait_for_next_run()
        assert standby.printed_at("ran") is None, "the job ran in two processes"

        until(lambda: len(self._runs()) == 5, "five runs")
        self._stop_and_check_keys(standby, runner)

    def cancelled(self) -> None:
        runner, standby = self._start_runner_and_standby()

        standby.signal(signal.SIGINT)
        assert standby.wait_for_exit() != 0, standby.text
        until(lambda: len(self._contenders()) == 1, "one contender")

        self._wait_for_next_run()
        until(lambda: len(self._runs()) == 5, "five runs")
        self._stop_and_check_keys(runner)
