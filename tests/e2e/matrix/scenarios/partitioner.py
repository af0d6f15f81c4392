"""Members that divide four shards."""

import signal
from typing import Any

from tests.e2e.matrix.child import TTL, next_command, report
from tests.e2e.matrix.scenario import Scenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import as_async
from tests.support.waiting import until

SHARDS = 4


async def own_shards(client: Any, name: str) -> None:
    """Report the owned shards on request, and leave on an empty line."""
    async with as_async(client.partitioner(name, SHARDS, ttl=TTL, timeout=60)) as partitioner:
        report("in")
        while await next_command():
            report(f"owns {len(partitioner.owned)}")


class PartitionerScenario(Scenario):
    """The test waits for the owners' keys."""

    def _start_member(self) -> Subprocess:
        member = self.start(own_shards)
        member.wait_for("in")
        return member

    def _shares(self) -> list[int]:
        """How many shards each owner has."""
        items = self.client.range(f"coord/partitions/{self.name}/shards/", prefix=True).items
        owners = [item.value for item in items]
        return sorted(owners.count(owner) for owner in set(owners))

    def _wait_for_shares(self, *shares: int) -> None:
        until(lambda: self._shares() == list(shares), f"the shares are {shares}")

    def _stop(self, member: Subprocess) -> None:
        member.send_line("")
        assert member.wait_for_exit() == 0, member.text

    def _check_no_keys_remain(self) -> None:
        self.wait_for_keys(0, f"coord/partitions/{self.name}/")

    def holder_killed(self) -> None:
        """One member is killed, and the other takes over all shards when its lease expires."""
        first = self._start_member()
        second = self._start_member()
        self._wait_for_shares(2, 2)

        first.kill()
        self._wait_for_shares(4)

        self._stop(second)
        self._check_no_keys_remain()

    def server_restarted(self) -> None:
        """Existing members keep their shards, and a new member gets its share."""
        first = self._start_member()
        self._wait_for_shares(4)

        self.restart_server()
        first.send_line("what")
        first.wait_for("owns 4")

        second = self._start_member()
        self._wait_for_shares(2, 2)
        self._stop(second)
        self._wait_for_shares(4)

        self._stop(first)
        self._check_no_keys_remain()

    def cancelled(self) -> None:
        """One member is interrupted, and the other takes over all shards immediately."""
        first = self._start_member()
        second = self._start_member()
        self._wait_for_shares(2, 2)

        first.signal(signal.SIGINT)
        assert first.wait_for_exit() != 0, first.text
        self._wait_for_shares(4)

        self._stop(second)
        self._check_no_keys_remain()
