"""Parties at a barrier."""

import signal
from typing import Any

import coord
from tests.e2e.matrix.child import TTL, Program, report
from tests.e2e.matrix.scenario import Scenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import resolve
from tests.support.waiting import until


async def meet_one_other(client: Any, name: str) -> None:
    """Wait for a second party. If the barrier breaks, report that and reset it."""
    barrier = client.barrier(name, 2, ttl=TTL)
    try:
        index = await resolve(barrier.wait())
        report(f"met {index}")
    except coord.BarrierBroken as broken:
        report("broken")
        await resolve(barrier.reset(broken))


async def meet_two_others(client: Any, name: str) -> None:
    """Wait at a barrier for three, which another party will break."""
    barrier = client.barrier(name, 3, ttl=TTL)
    try:
        await resolve(barrier.wait())
    except coord.BarrierBroken as broken:
        await resolve(barrier.reset(broken))
        report("broken")


class BarrierScenario(Scenario):
    """Two parties pass, and a lost party breaks the barrier for the others."""

    def _start_waiter(self, program: Program, waiting: int = 1) -> Subprocess:
        """Start a party and wait until it is counted. Before that, its loss would not break the barrier."""
        party = self.start(program)
        barrier = self.client.barrier(self.name, 2)
        until(lambda: barrier.n_waiting == waiting, f"{waiting} wait")
        return party

    def _check_second_party_passes(self, first: Subprocess) -> None:
        second = self.start(meet_one_other)
        for index, party in enumerate((first, second)):
            party.wait_for(f"met {index}")
            assert party.wait_for_exit() == 0, party.text

        self.wait_for_keys(1)

    def holder_killed(self) -> None:
        """If a waiting party is killed, the other is notified and resets the barrier."""
        first = self._start_waiter(meet_two_others)
        second = self._start_waiter(meet_two_others, 2)

        first.kill()
        self._check_notified(second)

    def _check_notified(self, other: Subprocess) -> None:
        other.wait_for("broken")
        assert other.wait_for_exit() == 0, other.text
        self.wait_for_keys(1)

        # After the reset, the barrier works again.
        self._check_second_party_passes(self._start_waiter(meet_one_other))

    def server_restarted(self) -> None:
        first = self._start_waiter(meet_one_other)
        self.restart_server()
        self._check_second_party_passes(first)

    def cancelled(self) -> None:
        first = self._start_waiter(meet_two_others)
        second = self._start_waiter(meet_two_others, 2)

        second.signal(signal.SIGINT)
        assert second.wait_for_exit() != 0, second.text

        self._check_notified(first)
