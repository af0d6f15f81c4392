"""Joining and monitoring a party."""

import signal
from typing import Any

from tests.e2e.matrix.child import TTL, next_command, report
from tests.e2e.matrix.scenario import Scenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import next_item, resolve


async def join(client: Any, name: str) -> None:
    """Join, and leave on request."""
    membership = await resolve(client.party(name).join({"role": "x"}, ttl=TTL, id="a").open())
    try:
        report("joined")  # the interrupt may arrive after this point
        await next_command()
    finally:
        await resolve(membership.close())


async def watch(client: Any, name: str) -> None:
    """Report events until interrupted."""
    events = client.monitor(name).changes()
    report("watching")
    while True:
        event = await next_item(events)
        report(f"{event.kind.value} {event.member.id}")


class PartyScenario(Scenario):
    """One process joins while another watches."""

    def _start_member_and_watcher(self) -> tuple[Subprocess, Subprocess]:
        watcher = self.start(watch)
        watcher.wait_for("watching")

        member = self.start(join)
        member.wait_for("joined")
        watcher.wait_for("joined a")
        return member, watcher

    def _check_leaves(self, member: Subprocess, watcher: Subprocess) -> None:
        member.send_line("go")
        assert member.wait_for_exit() == 0, member.text
        watcher.wait_for("left a")

    def holder_killed(self) -> None:
        member, watcher = self._start_member_and_watcher()
        member.kill()
        watcher.wait_for("vanished a")

    def server_restarted(self) -> None:
        member, watcher = self._start_member_and_watcher()

        self.restart_server()
        assert watcher.printed_at("vanished") is None, "a server restart must not remove a member"

        self._check_leaves(member, watcher)

    def cancelled(self) -> None:
        member, watcher = self._start_member_and_watcher()

        member.signal(signal.SIGINT)
        assert member.wait_for_exit() != 0
        watcher.wait_for("left a")

        watcher.signal(signal.SIGINT)
        assert watcher.wait_for_exit() != 0
        self.wait_for_keys(0, f"coord/parties/{self.name}/")
