"""A configuration with several writers and one watcher."""

import signal
from typing import Any

from tests.e2e.matrix.child import next_command, report
from tests.e2e.matrix.scenario import Scenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import next_item, resolve

INCREMENTS = 15


def incremented(current: dict[str, Any]) -> dict[str, Any]:
    """Two fields that must always change together."""
    return {"count": current.get("count", 0) + 1, "twin": current.get("twin", 0) + 1}


async def increment(client: Any, name: str) -> None:
    """Increment the count, and continue on request."""
    config = client.config(name)
    for number in range(INCREMENTS):
        await resolve(config.update(incremented, timeout=60))  # a busy machine restarts the server slowly
        report(f"counted {number + 1}")
        if number == 0:
            await next_command()
    report("done")


async def watch(client: Any, name: str) -> None:
    """Report each state until interrupted."""
    changes = client.config(name).changes()
    while True:
        change = await next_item(changes)
        assert change.new.get("count") == change.new.get("twin"), change
        report(f"shows {change.new.get('count')};")


class ConfigScenario(Scenario):
    """Two processes increment while one watches."""

    def _start_two_writers_and_watcher(self) -> tuple[Subprocess, Subprocess, Subprocess]:
        watcher = self.start(watch)
        watcher.wait_for("shows None;")

        first = self.start(increment)
        second = self.start(increment)
        first.wait_for("counted 1")
        second.wait_for("counted 1")
        watcher.wait_for("shows 2;")
        return first, second, watcher

    def _check_total(self, watcher: Subprocess, least: int, most: int) -> None:
        """Check that the stored value, the history and the watcher all match the number of increments."""
        config = self.client.config(self.name)
        with config as seen:
            total = seen.current["count"]
        assert least <= total <= most

        assert [entry.texts["twin"] for entry in config.history()] == [str(number + 1) for number in range(total)]
        watcher.wait_for(f"shows {total};")

    def _finish(self, *writers: Subprocess) -> None:
        for writer in writers:
            writer.send_line("go")
        for writer in writers:
            assert writer.wait_for_exit() == 0, writer.text

    def holder_killed(self) -> None:
        first, second, watcher = self._start_two_writers_and_watcher()

        first.send_line("go")
        first.wait_for("counted 3")
        first.kill()

        # The killed writer has made at least three of its increments.
        self._finish(second)
        self._check_total(watcher, INCREMENTS + 3, 2 * INCREMENTS)

    def server_restarted(self) -> None:
        first, second, watcher = self._start_two_writers_and_watcher()

        first.send_line("go")
        self.restart_server()
        assert watcher.running

        second.send_line("go")
        for writer in (first, second):
            assert writer.wait_for_exit() == 0, writer.text
        self._check_total(watcher, 2 * INCREMENTS, 2 * INCREMENTS)

    def cancelled(self) -> None:
        first, second, watcher = self._start_two_writers_and_watcher()

        first.send_line("go")
        first.wait_for("counted 2")
        first.signal(signal.SIGINT)
        first.wait_for_exit()

        # The interrupted writer has made at least two of its increments.
        self._finish(second)
        self._check_total(watcher, INCREMENTS + 2, 2 * INCREMENTS)

        watcher.signal(signal.SIGINT)
        assert watcher.wait_for_exit() != 0
