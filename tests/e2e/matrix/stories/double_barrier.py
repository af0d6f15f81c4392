"""Two parties at a double barrier."""

import signal

from tests.e2e.matrix.story import TTL, Cast, Stage, Story
from tests.e2e.support.subprocesses import Subprocess


async def member(stage: Stage) -> None:
    """Enter the barrier, and leave it on request."""
    barrier = stage.client.double_barrier(stage.name, 2, ttl=TTL)
    stage.say("comes")
    await stage.do(barrier.enter())
    stage.say("in")
    await stage.next_command()
    await stage.do(barrier.leave())
    stage.say("out")


class DoubleBarrier(Story):
    """Two parties enter and leave together."""

    roles = {"member": member}

    def _one_waits(self, cast: Cast) -> Subprocess:
        first = cast.starts("member")
        cast.until_keys(1)
        assert first.printed_at("in") is None
        return first

    def _enter(self, cast: Cast, first: Subprocess) -> Subprocess:
        second = cast.starts("member")
        for each in (first, second):
            each.wait_for("in")
        return second

    def _leave(self, cast: Cast, first: Subprocess, second: Subprocess) -> None:
        first.send_line("go")
        cast.until_keys(1)
        assert first.printed_at("out") is None
        second.send_line("go")
        for each in (first, second):
            each.wait_for("out")
            assert each.wait_for_exit() == 0, each.text
        cast.until_keys(0)

    def holder_killed(self, cast: Cast) -> None:
        """If a party is killed inside the barrier, the other can leave."""
        first = self._one_waits(cast)
        self._enter(cast, first).kill()
        first.send_line("go")
        first.wait_for("out")
        assert first.wait_for_exit() == 0, first.text
        cast.until_keys(0)

    def server_restarted(self, cast: Cast) -> None:
        first = self._one_waits(cast)
        cast.restarts_server()
        self._leave(cast, first, self._enter(cast, first))

    def cancelled(self, cast: Cast) -> None:
        """An interrupted party is not counted."""
        gone = self._one_waits(cast)
        gone.signal(signal.SIGINT)
        assert gone.wait_for_exit() != 0, gone.text
        cast.until_keys(0)
        first = self._one_waits(cast)
        self._leave(cast, first, self._enter(cast, first))


STORY = DoubleBarrier()
