"""Processes that share a rate limit."""

import signal
from typing import Any

from tests.e2e.matrix.story import Cast, Stage, Story
from tests.e2e.support.subprocesses import Subprocess
from tests.support.waiting import until

RATE = 3


def limit(client: Any, name: str) -> Any:
    return client.rate_limit(name, RATE, per="100h")


async def use(stage: Stage) -> None:
    """Acquire a token on request, waiting if necessary."""
    calls = limit(stage.client, stage.name)
    stage.say("ready")
    word = await stage.next_command()
    while word != "go":
        if word == "wait":
            stage.say("waits")
            await stage.do(calls.acquire())
        stage.say(f"{word}: {await stage.do(calls.try_acquire())}")
        word = await stage.next_command()


class RateLimit(Story):
    """Three tokens for two processes, and no more for a day."""

    roles = {"use": use}

    def _two(self, cast: Cast) -> tuple[Subprocess, Subprocess]:
        both = cast.starts("use"), cast.starts("use")
        for each in both:
            each.wait_for("ready")
        self._gets(both[0], "first", True)
        return both

    def _gets(self, actor: Subprocess, word: str, got: bool) -> None:
        actor.send_line(word)
        actor.wait_for(f"{word}: {got}")

    def _are_used_up(self, cast: Cast, *actors: Subprocess) -> None:
        assert not limit(cast.client, cast.name).try_acquire()
        for actor in actors:
            self._gets(actor, "last", False)
            actor.send_line("go")
            assert actor.wait_for_exit() == 0, actor.text
        until(lambda: not cast.keys(f"coord/rate-limits/{cast.name}/line/"), "no waiters")

    def holder_killed(self, cast: Cast) -> None:
        """The tokens of a killed process are not returned."""
        first, second = self._two(cast)
        first.kill()
        self._gets(second, "second", True)
        self._gets(second, "third", True)
        self._are_used_up(cast, second)

    def server_restarted(self, cast: Cast) -> None:
        first, second = self._two(cast)
        cast.restarts_server()
        self._gets(second, "second", True)
        self._gets(first, "third", True)
        self._are_used_up(cast, first, second)

    def cancelled(self, cast: Cast) -> None:
        """A long wait can be interrupted."""
        first, second = self._two(cast)
        self._gets(second, "second", True)
        self._gets(second, "third", True)
        first.send_line("wait")
        first.wait_for("waits")
        first.signal(signal.SIGINT)
        assert first.wait_for_exit() != 0, first.text
        self._are_used_up(cast, second)


STORY = RateLimit()
