"""Processes that increment one counter."""

import signal

from tests.e2e.matrix.story import Cast, Stage, Story
from tests.e2e.support.subprocesses import Subprocess


async def count(stage: Stage) -> None:
    """Increment the counter until instructed to stop, and report the number of increments."""
    counter = stage.client.counter(stage.name)
    for _ in range(20):
        await stage.do(counter.add())
    stage.say("counted")
    word = await stage.next_command()
    while word == "more":
        stage.say(f"became {await stage.do(counter.add())}")
        word = await stage.next_command()


class Counter(Story):
    """Two processes increment a counter."""

    roles = {"count": count}

    def _two_count(self, cast: Cast) -> tuple[Subprocess, Subprocess]:
        both = cast.starts("count"), cast.starts("count")
        for each in both:
            each.wait_for("counted")
        assert cast.client.counter(cast.name).get() == 40
        return both

    def _adds(self, cast: Cast, actor: Subprocess, value: int) -> None:
        actor.send_line("more")
        actor.wait_for(f"became {value}")

    def _ends(self, cast: Cast, *actors: Subprocess) -> None:
        for actor in actors:
            actor.send_line("go")
            assert actor.wait_for_exit() == 0, actor.text

    def holder_killed(self, cast: Cast) -> None:
        """The increments of a killed process remain."""
        first, second = self._two_count(cast)
        first.kill()
        self._adds(cast, second, 41)
        self._ends(cast, second)

    def server_restarted(self, cast: Cast) -> None:
        first, second = self._two_count(cast)
        cast.restarts_server()
        self._adds(cast, first, 41)
        self._adds(cast, second, 42)
        self._ends(cast, first, second)

    def cancelled(self, cast: Cast) -> None:
        first, second = self._two_count(cast)
        first.signal(signal.SIGINT)
        assert first.wait_for_exit() != 0, first.text
        self._adds(cast, second, 41)
        self._ends(cast, second)


STORY = Counter()
