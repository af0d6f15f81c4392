"""Choosing one of a service's instances for a call."""

import os
import signal
from typing import Any

from tests.e2e.matrix.child import TTL, next_command, report
from tests.e2e.matrix.scenario import Scenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import as_async, resolve
from tests.support.waiting import until


async def serve(client: Any, name: str) -> None:
    """Register, and deregister on request."""
    registration = await resolve(client.register(name, f"here:{os.getpid()}", ttl=TTL).open())
    report("serves")
    await next_command()
    await resolve(registration.close())


async def pick(client: Any, name: str) -> None:
    """Pick an instance on request, with no timeout."""
    view = await as_async(client.discover(name)).__aenter__()  # closed with the client
    report("looks")

    number = 0
    while await next_command():
        number += 1
        report(f"asks {number};")
        instance = await resolve(view.pick(timeout=None))
        report(f"{number} goes to {instance.address};")


class PickScenario(Scenario):
    """Two instances and one caller."""

    def _start_two_instances_and_caller(self) -> tuple[Subprocess, Subprocess, Subprocess]:
        caller = self.start(pick)
        first = self.start(serve)
        second = self.start(serve)
        for instance in (first, second):
            instance.wait_for("serves")
        until(lambda: self._picked_pids(caller) == {first.pid, second.pid}, "both are called")
        return first, second, caller

    def _picked_pids(self, caller: Subprocess, times: int = 4) -> set[int]:
        """Make the caller pick several times, and return the processes that it picked."""
        earlier = caller.stdout.text.count("asks ")
        for number in range(earlier + 1, earlier + times + 1):
            caller.send_line("go")
            caller.wait_for(f"{number} goes to ")

        lines = [line for line in caller.stdout.text.splitlines() if "goes to here:" in line]
        return {int(line.partition("here:")[2].rstrip(";")) for line in lines[-times:]}

    def _wait_until_only_picked(self, instance: Subprocess, caller: Subprocess) -> None:
        until(lambda: self._picked_pids(caller) == {instance.pid}, "the other one is not called any more")

    def holder_killed(self) -> None:
        first, second, caller = self._start_two_instances_and_caller()
        first.kill()
        self._wait_until_only_picked(second, caller)

    def server_restarted(self) -> None:
        first, second, caller = self._start_two_instances_and_caller()

        self.server.kill()
        assert self._picked_pids(caller) == {first.pid, second.pid}, "known instances must be picked during an outage"
        self.server.start()

        second.send_line("go")
        assert second.wait_for_exit() == 0, second.text
        self._wait_until_only_picked(first, caller)

    def cancelled(self) -> None:
        # Both callers wait, because there is no instance yet.
        interrupted = self.start(pick)
        waiter = self.start(pick)
        for caller in (interrupted, waiter):
            caller.send_line("go")
            caller.wait_for("asks 1;")

        interrupted.signal(signal.SIGINT)
        assert interrupted.wait_for_exit() != 0
        assert waiter.printed_at("goes to") is None

        instance = self.start(serve)
        waiter.wait_for(f"1 goes to here:{instance.pid};")

        instance.signal(signal.SIGINT)
        assert instance.wait_for_exit() != 0
        self.wait_for_keys(0, f"coord/services/{self.name}/")
