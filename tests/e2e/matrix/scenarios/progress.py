"""Reporting and watching progress."""

import signal
from typing import Any

from tests.e2e.matrix.child import TTL, next_command, report
from tests.e2e.matrix.scenario import Scenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import next_item, resolve


async def work(client: Any, name: str) -> None:
    """Start a part, report it half done, and finish on request."""
    part = await resolve(client.progress(name, total=4, part="a", ttl=TTL).begin())
    try:
        part.report(2, "half")
        report("begun")  # the interrupt may arrive after this point
        await next_command()
        await resolve(part.finish())
    except BaseException as error:
        await resolve(part.fail(type(error).__name__))
        raise


async def watch(client: Any, name: str) -> None:
    """Report every status until the job finishes."""
    statuses = client.progress(name).changes()
    report("following")
    while True:
        try:
            status = await next_item(statuses)
        except StopAsyncIteration:
            return
        report(f"{status.percent} {status.state and status.state.value}")


class ProgressScenario(Scenario):
    """One process works while another watches."""

    def _start_worker_and_watcher(self) -> tuple[Subprocess, Subprocess]:
        watcher = self.start(watch)
        watcher.wait_for("following")

        worker = self.start(work)
        worker.wait_for("begun")
        watcher.wait_for("50.0 running")
        return worker, watcher

    def _check_finishes(self, worker: Subprocess, watcher: Subprocess) -> None:
        worker.send_line("go")
        assert worker.wait_for_exit() == 0, worker.text
        watcher.wait_for("100.0 finished")
        assert watcher.wait_for_exit() == 0, watcher.text

    def holder_killed(self) -> None:
        worker, watcher = self._start_worker_and_watcher()
        worker.kill()
        watcher.wait_for("50.0 vanished")

        # Another process restarts the part and finishes it.
        new_watcher = self.start(watch)
        new_watcher.wait_for("following")
        new_worker = self.start(work)
        new_worker.wait_for("begun")
        self._check_finishes(new_worker, new_watcher)

    def server_restarted(self) -> None:
        worker, watcher = self._start_worker_and_watcher()

        self.restart_server()
        assert watcher.printed_at("vanished") is None, "a server restart must not remove a member"

        self._check_finishes(worker, watcher)

    def cancelled(self) -> None:
        worker, watcher = self._start_worker_and_watcher()

        worker.signal(signal.SIGINT)
        assert worker.wait_for_exit() != 0
        watcher.wait_for("50.0 failed")
        assert watcher.wait_for_exit() == 0, watcher.text
        self.wait_for_keys(0, f"coord/progress/{self.name}/live/")
