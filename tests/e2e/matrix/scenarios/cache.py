"""A cache of the keys that the test writes."""

import signal
from typing import Any

from tests.e2e.matrix.child import next_command, report
from tests.e2e.matrix.scenario import Scenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import as_async, resolve


async def read(client: Any, name: str) -> None:
    """For each revision that the test sends, wait for it and report the contents."""
    async with as_async(client.cache(name, prefix=True, timeout=60)) as cache:
        report("open")
        while revision := await next_command():
            seen = await resolve(cache.wait_for(int(revision), timeout=60))
            report(f"sees {' '.join(item.text for item in seen.values())}")


class CacheScenario(Scenario):
    """One process reads while the test writes."""

    def _start_reader(self) -> Subprocess:
        reader = self.start(read)
        reader.wait_for("open")
        return reader

    def _write_and_check(self, reader: Subprocess, *values: str) -> None:
        revision = 0
        for number, value in enumerate(values):
            revision = self.client.put(f"{self.name}/{number}", value).revision

        reader.send_line(str(revision))
        reader.wait_for(f"sees {' '.join(values)}")

    def _stop(self, reader: Subprocess) -> None:
        reader.send_line("")
        assert reader.wait_for_exit() == 0, reader.text

    def holder_killed(self) -> None:
        """A cache has no holder, so one reader is killed and the other continues."""
        first = self._start_reader()
        second = self._start_reader()

        first.kill()
        self._write_and_check(second, "a", "b")
        self._stop(second)

    def server_restarted(self) -> None:
        reader = self._start_reader()
        self._write_and_check(reader, "a")

        self.restart_server()
        self._write_and_check(reader, "b", "c")
        self._stop(reader)

    def cancelled(self) -> None:
        """A reader is interrupted while waiting for a revision that never arrives."""
        first = self._start_reader()
        second = self._start_reader()

        first.send_line(str(10**12))
        first.signal(signal.SIGINT)
        assert first.wait_for_exit() != 0, first.text

        self._write_and_check(second, "a")
        self._stop(second)
