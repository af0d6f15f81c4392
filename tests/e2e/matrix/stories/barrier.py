"""Parties at a barrier."""

import signal

import coord
from tests.e2e.matrix.story import TTL, Cast, Stage, Story
from tests.e2e.support.subprocesses import Subprocess
from tests.support.waiting import until


async def party(stage: Stage) -> None:
    """Wait for a second party. If the barrier breaks, report that and reset it."""
    barrier = stage.client.barrier(stage.name, 2, ttl=TTL)
    try:
        stage.say(f"met {await stage.do(barrier.wait())}")
    except coord.BarrierBroken as broken:
        stage.say("broken")
        await stage.do(barrier.reset(broken))


async def trio(stage: Stage) -> None:
    """Wait at a barrier for three, which another party will break."""
    barrier = stage.client.barrier(stage.name, 3, ttl=TTL)
    try:
        await stage.do(barrier.wait())
    except coord.BarrierBroken as broken:
        await stage.do(barrier.reset(broken))
        stage.say("broken")


class Barrier(Story):
    """Two parties pass, and a lost party breaks the barrier for the others."""

    roles = {"party": party, "trio": trio}

    def _waits(self, cast: Cast, role: str, waiting: int = 1) -> Subprocess:
        """Start a party and wait until it is counted. Before that, its loss would not break the barrier."""
        actor = cast.starts(role)
        barrier = cast.client.barrier(cast.name, 2)
        until(lambda: barrier.n_waiting == waiting, f"{waiting} wait")
        return actor

    def _meet(self, cast: Cast, first: Subprocess) -> None:
        second = cast.starts("party")
        for index, each in enumerate((first, second)):
            each.wait_for(f"met {index}")
            assert each.wait_for_exit() == 0, each.text
        cast.until_keys(1)

    def holder_killed(self, cast: Cast) -> None:
        """If a waiting party is killed, the other is notified and resets the barrier."""
        first = self._waits(cast, "trio")
        second = self._waits(cast, "trio", 2)
        first.kill()
        self._check_notified(cast, second)

    def _check_notified(self, cast: Cast, other: Subprocess) -> None:
        other.wait_for("broken")
        assert other.wait_for_exit() == 0, other.text
        cast.until_keys(1)
        self._meet(cast, self._waits(cast, "party"))

    def server_restarted(self, cast: Cast) -> None:
        first = self._waits(cast, "party")
        cast.restarts_server()
        self._meet(cast, first)

    def cancelled(self, cast: Cast) -> None:
        first = self._waits(cast, "trio")
        second = self._waits(cast, "trio", 2)
        second.signal(signal.SIGINT)
        assert second.wait_for_exit() != 0, second.text
        self._check_notified(cast, first)


STORY = Barrier()
