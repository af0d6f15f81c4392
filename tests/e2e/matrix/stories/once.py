"""A job that one of several processes runs."""

import signal

from coord.errors import AlreadyDone
from tests.e2e.matrix.story import TTL, Cast, Stage, Story
from tests.e2e.support.subprocesses import Subprocess


async def migrate(stage: Stage) -> None:
    """Run the job on request, unless it is already done."""
    try:
        attempt = await stage.do(stage.client.once(stage.name, ttl=TTL).begin())
    except AlreadyDone as done:
        stage.say(f"done as {done.result}")
        return
    stage.say("have")
    word = await stage.next_command()
    attempt.result = word
    leave = getattr(attempt, "__exit__", None) or attempt.__aexit__
    await stage.do(leave(None, None, None))
    stage.say("did")


class Once(Story):
    """One process runs the job while another waits for it."""

    roles = {"migrate": migrate}

    def _one_runs_one_waits(self, cast: Cast) -> tuple[Subprocess, Subprocess]:
        first = cast.starts("migrate")
        first.wait_for("have")
        second = cast.starts("migrate")
        cast.until_keys(3)  # the record and two queue entries
        assert second.printed_at("have") is None
        return first, second

    def _is_seen_done(self, cast: Cast, waiter: Subprocess, word: str) -> None:
        waiter.wait_for(f"done as {word}")
        assert waiter.wait_for_exit() == 0, waiter.text
        cast.until_keys(1)

    def _does(self, actor: Subprocess, word: str) -> None:
        actor.send_line(word)
        actor.wait_for("did")
        assert actor.wait_for_exit() == 0, actor.text

    def holder_killed(self, cast: Cast) -> None:
        """The waiting process reruns the job."""
        first, second = self._one_runs_one_waits(cast)
        first.kill()
        second.wait_for("have")
        self._does(second, "two")
        self._is_seen_done(cast, cast.starts("migrate"), "two")

    def server_restarted(self, cast: Cast) -> None:
        first, second = self._one_runs_one_waits(cast)
        cast.restarts_server()
        assert second.printed_at("have") is None, "the job ran in two processes"
        self._does(first, "one")
        self._is_seen_done(cast, second, "one")

    def cancelled(self, cast: Cast) -> None:
        first, second = self._one_runs_one_waits(cast)
        second.signal(signal.SIGINT)
        assert second.wait_for_exit() != 0, second.text
        cast.until_keys(2)
        self._does(first, "one")
        self._is_seen_done(cast, cast.starts("migrate"), "one")


STORY = Once()
