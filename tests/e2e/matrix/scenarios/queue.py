"""The queue."""

import signal
from typing import Any
from urllib.parse import quote

from tests.e2e.matrix.child import TTL, next_command, report
from tests.e2e.matrix.scenario import Scenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import resolve


async def consume(client: Any, name: str) -> None:
    """Take a job, report its text and attempt number, and acknowledge it on request."""
    job = await resolve(client.queue(name, ttl=2 * TTL).take())
    report(f"took {job.text} {job.attempts}")
    await next_command()
    await resolve(job.ack())


class QueueScenario(Scenario):
    """Jobs pass between consumers."""

    def _prefix(self, part: str) -> str:
        return f"coord/queues/{quote(self.name, safe='')}/{part}/"

    def _start_holder_and_waiter(self) -> tuple[Subprocess, Subprocess]:
        """Start a consumer that takes the only job, and another that waits."""
        self.client.queue(self.name).put("first")
        first = self.start(consume)
        first.wait_for("took first 1")

        second = self.start(consume)
        self.wait_for_keys(1, self._prefix("line"))
        assert second.printed_at("took") is None
        return first, second

    def _acknowledge(self, consumer: Subprocess) -> None:
        consumer.send_line("go")
        assert consumer.wait_for_exit() == 0, consumer.text

    def _check_queue_is_empty(self) -> None:
        self.wait_for_keys(0, *(self._prefix(part) for part in ("jobs", "ready", "taken", "line")))

    def holder_killed(self) -> None:
        """A waiting consumer receives the job of a killed one."""
        first, second = self._start_holder_and_waiter()

        first.kill()
        second.wait_for("took first 2")

        self._acknowledge(second)
        self._check_queue_is_empty()

    def server_restarted(self) -> None:
        """A consumer keeps its job, and a waiting one receives the next."""
        first, second = self._start_holder_and_waiter()

        self.restart_server()
        self.client.queue(self.name).put("second")
        second.wait_for("took second 1")

        self._acknowledge(first)
        self._acknowledge(second)
        self._check_queue_is_empty()

    def cancelled(self) -> None:
        """An interrupted consumer leaves the wait queue immediately, and the next job goes to another."""
        first, second = self._start_holder_and_waiter()

        second.signal(signal.SIGINT)
        assert second.wait_for_exit() != 0, second.text
        self.wait_for_keys(0, self._prefix("line"))

        self.client.queue(self.name).put("second")
        third = self.start(consume)
        third.wait_for("took second 1")

        self._acknowledge(first)
        self._acknowledge(third)
        self._check_queue_is_empty()
