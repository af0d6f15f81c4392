"""Waiting for an event that the test sets."""

import signal

from tests.e2e.matrix.story import Cast, Stage, Story
from tests.e2e.support.subprocesses import Subprocess


async def wait(stage: Stage) -> None:
    """Wait until the event is set."""
    stage.say("waiting")
    await stage.do(stage.client.event(stage.name).wait())
    stage.say("passed")


class Event(Story):
    """One or two processes wait."""

    roles = {"wait": wait}

    def _waits(self, cast: Cast) -> Subprocess:
        waiter = cast.starts("wait")
        waiter.wait_for("waiting")
        assert waiter.printed_at("passed") is None
        return waiter

    def _is_let_through(self, cast: Cast, waiter: Subprocess) -> None:
        cast.client.event(cast.name).set()
        waiter.wait_for("passed")
        assert waiter.wait_for_exit() == 0, waiter.text
        assert len(cast.keys()) == 1

    def holder_killed(self, cast: Cast) -> None:
        """An event has no holder, so a waiter is killed instead."""
        first = self._waits(cast)
        second = self._waits(cast)
        first.kill()
        self._is_let_through(cast, second)

    def server_restarted(self, cast: Cast) -> None:
        waiter = self._waits(cast)
        cast.restarts_server()
        assert waiter.printed_at("passed") is None, "a restart does not set the event"
        self._is_let_through(cast, waiter)

    def cancelled(self, cast: Cast) -> None:
        first = self._waits(cast)
        second = self._waits(cast)
        first.signal(signal.SIGINT)
        assert first.wait_for_exit() != 0, first.text
        self._is_let_through(cast, second)


STORY = Event()
