"""The base classes of the scenarios. A scenario starts child processes, disturbs them, and checks what they report."""

import signal
import sys
from abc import ABC, abstractmethod
from contextlib import ExitStack
from typing import Final

import coord
from tests.e2e.matrix.child import STARTED, Program
from tests.e2e.support.subprocesses import Subprocess
from tests.support.servers import ServerProcess
from tests.support.waiting import until

SITUATIONS: Final = ("holder killed", "server restarted", "cancelled")

START_SECONDS: Final = 60.0
"""Startup timeout. With thirty processes on two cores, Python's imports take longer than the test itself."""

SHORT_TTL: Final = "6"
"""The TTL for tests that kill a holder. With 3 seconds and twenty processes on two cores, one holder in 150 was starved
long enough to lose its lease before it was killed."""


class Scenario(ABC):
    """The test of one recipe, with a method for each of `SITUATIONS`.

    Attributes:
        server: The server of all processes.
        name: The name of the recipe in the store, which is unique to this test.
        client: The test's own blocking client.
    """

    client: coord.Client

    def __init__(self, api: str, situation: str, server: ServerProcess, name: str) -> None:
        self.server = server
        self.name = name
        self._api = api
        self._situation = situation
        self._environment = {"COORD_MATRIX_TTL": SHORT_TTL} if situation == "holder killed" else {}
        self._stack = ExitStack()
        self._children: list[tuple[str, Subprocess]] = []

    def run(self) -> None:
        """Run the situation, and stop all children. A failure shows their output."""
        with self._stack:
            self.client = self._stack.enter_context(coord.connect(self.server.endpoint, timeout=20))
            try:
                getattr(self, self._situation.replace(" ", "_"))()
            except BaseException as error:
                for program, child in self._children:
                    state = "is running" if child.running else "has exited"
                    error.add_note(f"{program} {state} and printed: {child.text!r}")
                raise

    @abstractmethod
    def holder_killed(self) -> None:
        """The holder is killed, and another process takes over."""

    @abstractmethod
    def server_restarted(self) -> None:
        """The server is killed and restarted, and clients see only a delay."""

    @abstractmethod
    def cancelled(self) -> None:
        """A waiter is interrupted and leaves nothing behind."""

    def start(self, program: Program) -> Subprocess:
        """Start a child process and wait until it is running `program`."""
        arguments = (f"{program.__module__}:{program.__name__}", self._api, self.server.endpoint, self.name)
        command = (sys.executable, "-W", "ignore", "-m", "tests.e2e.matrix.child", *arguments)
        child = Subprocess(*command, environment=self._environment, pipe_stdin=True, stdout_only=True)
        self._stack.enter_context(child)
        self._children.append((program.__name__, child))

        child.wait_for(STARTED, START_SECONDS)
        return child

    def restart_server(self) -> None:
        """Kill the server, or the cluster's leader, and restart it with its data."""
        self.server.crash()

    def keys(self, *prefixes: str) -> list[bytes]:
        """Return this test's keys, optionally only those with one of the prefixes."""
        results = [self.client.range(prefix, prefix=True, keys_only=True) for prefix in prefixes or ("",)]
        return [item.key for result in results for item in result.items if self.name.encode() in item.key]

    def wait_for_keys(self, count: int, *prefixes: str) -> None:
        """Wait until exactly `count` of this test's keys exist."""
        until(lambda: len(self.keys(*prefixes)) == count, f"{count} keys below {prefixes}")


class ExclusiveScenario(Scenario):
    """A recipe with one holder and other waiters, such as a lock or an election."""

    keys_with_one_waiter = 2
    """The number of keys while one process holds the recipe and one waits."""

    @abstractmethod
    def start_contender(self) -> Subprocess:
        """Start a process that reports "acquired" when it holds the recipe, and releases it on request."""

    def _start_holder_and_waiter(self) -> tuple[Subprocess, Subprocess]:
        holder = self.start_contender()
        holder.wait_for("acquired")

        waiter = self.start_contender()
        self.wait_for_keys(self.keys_with_one_waiter)
        assert waiter.printed_at("acquired") is None
        return holder, waiter

    def _release(self, holder: Subprocess) -> None:
        holder.send_line("go")
        assert holder.wait_for_exit() == 0, holder.text

    def _check_acquires_last(self, waiter: Subprocess) -> None:
        waiter.wait_for("acquired")
        self._release(waiter)
        self.wait_for_keys(0)

    def holder_killed(self) -> None:
        """The waiter becomes the next holder."""
        holder, waiter = self._start_holder_and_waiter()
        holder.kill()
        self._check_acquires_last(waiter)

    def server_restarted(self) -> None:
        """The holder is unaffected, and the waiter acquires afterwards."""
        holder, waiter = self._start_holder_and_waiter()

        self.restart_server()
        assert waiter.printed_at("acquired") is None, "there are two holders"

        self._release(holder)
        self._check_acquires_last(waiter)

    def cancelled(self) -> None:
        """An interrupted waiter leaves the queue immediately."""
        holder, waiter = self._start_holder_and_waiter()

        waiter.signal(signal.SIGINT)
        assert waiter.wait_for_exit() != 0, waiter.text
        self.wait_for_keys(self.keys_with_one_waiter - 1)

        next_waiter = self.start_contender()
        self._release(holder)
        self._check_acquires_last(next_waiter)
