"""Registering and finding a service."""

import signal
from typing import Any

from tests.e2e.matrix.child import TTL, next_command, report
from tests.e2e.matrix.scenario import Scenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import next_item, resolve


async def serve(client: Any, name: str) -> None:
    """Register, and deregister on request."""
    registration = await resolve(client.register(name, "10.0.0.1:80", ttl=TTL).open())
    report("registered")
    await next_command()
    await resolve(registration.close())


async def watch(client: Any, name: str) -> None:
    """Report added and removed instances until interrupted."""
    changes = client.discover(name).changes()
    report("looking")
    while True:
        change = await next_item(changes)
        report(f"{change.kind.value} {change.instance.address}")


class RegistryScenario(Scenario):
    """One process registers while another watches."""

    def _start_instance_and_watcher(self) -> tuple[Subprocess, Subprocess]:
        watcher = self.start(watch)
        instance = self.start(serve)
        instance.wait_for("registered")
        watcher.wait_for("joined 10.0.0.1:80")
        return instance, watcher

    def _check_leaves(self, instance: Subprocess, watcher: Subprocess) -> None:
        instance.send_line("go")
        assert instance.wait_for_exit() == 0, instance.text
        watcher.wait_for("left 10.0.0.1:80")

    def holder_killed(self) -> None:
        instance, watcher = self._start_instance_and_watcher()
        instance.kill()
        watcher.wait_for("left 10.0.0.1:80")

    def server_restarted(self) -> None:
        instance, watcher = self._start_instance_and_watcher()

        self.restart_server()
        assert watcher.printed_at("left") is None, "a server restart must not deregister an instance"

        self._check_leaves(instance, watcher)

    def cancelled(self) -> None:
        instance, watcher = self._start_instance_and_watcher()

        instance.signal(signal.SIGINT)
        assert instance.wait_for_exit() != 0
        watcher.wait_for("left 10.0.0.1:80")

        watcher.signal(signal.SIGINT)
        assert watcher.wait_for_exit() != 0
        self.wait_for_keys(0, f"coord/services/{self.name}/")
