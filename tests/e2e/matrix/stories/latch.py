"""Waiting for a latch that processes count down."""

import signal

from tests.e2e.matrix.story import Cast, Stage, Story
from tests.e2e.support.subprocesses import Subprocess

COUNT = 2


async def wait(stage: Stage) -> None:
    """Wait for the latch."""
    stage.say("waiting")
    await stage.do(stage.client.latch(stage.name, COUNT).wait())
    stage.say("passed")


async def count(stage: Stage) -> None:
    """Count down, and exit on request."""
    left = await stage.do(stage.client.latch(stage.name, COUNT).count_down())
    stage.say(f"left {left}")
    await stage.next_command()


class Latch(Story):
    """One process waits while two count down."""

    roles = {"wait": wait, "count": count}

    def _waits(self, cast: Cast) -> Subprocess:
        waiter = cast.starts("wait")
        waiter.wait_for("waiting")
        return waiter

    def _counts(self, cast: Cast, left: int) -> Subprocess:
        counter = cast.starts("count")
        counter.wait_for(f"left {left}")
        return counter

    def _passes(self, cast: Cast, waiter: Subprocess) -> None:
        assert waiter.printed_at("passed") is None
        self._counts(cast, 0).kill()
        waiter.wait_for("passed")
        assert waiter.wait_for_exit() == 0, waiter.text
        cast.until_keys(2)

    def holder_killed(self, cast: Cast) -> None:
        """The count-down of a killed process still counts."""
        waiter = self._waits(cast)
        self._counts(cast, 1).kill()
        self._passes(cast, waiter)

    def server_restarted(self, cast: Cast) -> None:
        waiter = self._waits(cast)
        counter = self._counts(cast, 1)
        cast.restarts_server()
        counter.send_line("go")
        self._passes(cast, waiter)

    def cancelled(self, cast: Cast) -> None:
        first = self._waits(cast)
        second = self._waits(cast)
        first.signal(signal.SIGINT)
        assert first.wait_for_exit() != 0, first.text
        self._counts(cast, 1).send_line("go")
        self._passes(cast, second)


STORY = Latch()
