"""Reporting and watching progress."""

import signal

from tests.e2e.matrix.story import TTL, Cast, Stage, Story
from tests.e2e.support.subprocesses import Subprocess


async def work(stage: Stage) -> None:
    """Start a part, report it half done, and finish on request."""
    part = await stage.do(stage.client.progress(stage.name, total=4, part="a", ttl=TTL).begin())
    try:
        part.report(2, "half")
        stage.say("begun")  # the interrupt may arrive after this point
        await stage.next_command()
        await stage.do(part.finish())
    except BaseException as error:
        await stage.do(part.fail(type(error).__name__))
        raise


async def follow(stage: Stage) -> None:
    """Report every status until the job finishes."""
    statuses = stage.client.progress(stage.name).changes()
    stage.say("following")
    while True:
        try:
            status = await stage.do(statuses.__anext__() if hasattr(statuses, "__anext__") else next(statuses))
        except (StopIteration, StopAsyncIteration):
            return
        stage.say(f"{status.percent} {status.state and status.state.value}")


class Progress(Story):
    """One process works while another watches."""

    roles = {"work": work, "follow": follow}

    def _one_works_one_follows(self, cast: Cast) -> tuple[Subprocess, Subprocess]:
        follows = cast.starts("follow")
        follows.wait_for("following")
        works = cast.starts("work")
        works.wait_for("begun")
        follows.wait_for("50.0 running")
        return works, follows

    def _finishes(self, works: Subprocess, follows: Subprocess) -> None:
        works.send_line("go")
        assert works.wait_for_exit() == 0, works.text
        follows.wait_for("100.0 finished")
        assert follows.wait_for_exit() == 0, follows.text

    def holder_killed(self, cast: Cast) -> None:
        works, follows = self._one_works_one_follows(cast)
        works.kill()
        follows.wait_for("50.0 vanished")
        again = cast.starts("follow")
        again.wait_for("following")
        second = cast.starts("work")
        second.wait_for("begun")
        self._finishes(second, again)

    def server_restarted(self, cast: Cast) -> None:
        works, follows = self._one_works_one_follows(cast)
        cast.restarts_server()
        assert follows.printed_at("vanished") is None, "a server restart must not remove a member"
        self._finishes(works, follows)

    def cancelled(self, cast: Cast) -> None:
        works, follows = self._one_works_one_follows(cast)
        works.signal(signal.SIGINT)
        assert works.wait_for_exit() != 0
        follows.wait_for("50.0 failed")
        assert follows.wait_for_exit() == 0, follows.text
        cast.until_keys(0, f"coord/progress/{cast.name}/live/")


STORY = Progress()
