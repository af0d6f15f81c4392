"""An application with each kind of background work, for tests that disturb its server."""

import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import coord
from tests.support.waiting import in_thread, until

PATIENCE = 90
PAUSE = 0.05  # seconds between two jobs, and between two writes of the leader


class BusyApplication:
    """A worker of "mail", the periodic job "cleanup", the leader of "scheduler", a view and a registration.

    All of them use `client`, and stop when `stack` is closed. `observer` adds the jobs, and checks the results.
    """

    def __init__(self, client: coord.Client, observer: coord.Client, stack: ExitStack) -> None:
        self._client = client
        self._observer = observer
        self._has_run: set[str] = set()
        self._checks = 0

        stack.enter_context(client.queue("mail").consume(lambda job: self._has_run.add("worker")).start())
        stack.enter_context(client.every("1s", name="cleanup").start(lambda: self._has_run.add("periodic job")))
        stack.enter_context(client.election("scheduler").leader_only(self._lead).start())
        self._view = stack.enter_context(client.discover("orders"))
        self._registration = stack.enter_context(client.register("orders", "127.0.0.1:1"))
        stack.enter_context(self._adding_jobs())

    def _lead(self, leader: Any) -> None:
        while not leader.ended.wait(PAUSE):
            leader.put("plan", "ready")
            self._has_run.add("leader")

    @contextmanager
    def _adding_jobs(self) -> Iterator[None]:
        stopped = threading.Event()

        def add_jobs() -> None:
            while not stopped.wait(PAUSE):
                with suppress(coord.OutcomeUnknown):  # as documented for a member that stops during the write
                    self._observer.queue("mail").put("hello")

        join = in_thread(add_jobs)
        try:
            yield
        finally:
            stopped.set()
            join()

    def check_works(self) -> None:
        """Wait until every part has done new work."""
        self._has_run.clear()
        for part in ("worker", "periodic job", "leader"):
            self._wait_for(part)

        self._checks += 1
        weight = 100 + self._checks
        self._registration.update(weight=weight)
        until(lambda: [found.weight for found in self._view.registered] == [weight], "the view follows", PATIENCE)

    def _wait_for(self, part: str) -> None:
        until(lambda: part in self._has_run or self._client.failures, f"the {part} runs", PATIENCE)
        assert not self._client.failures
