"""A periodic job that one of several processes runs."""

import signal
from typing import Any

from tests.e2e.matrix.story import TTL, Cast, Stage, Story
from tests.e2e.support.subprocesses import Subprocess
from tests.support.waiting import until


async def work(stage: Stage) -> None:
    """Participate until instructed to stop."""

    def ran() -> None:
        stage.say("ran")

    async def also() -> None:
        ran()

    job = stage.client.every(0.2, name=stage.name, ttl=TTL, keep=5)
    stage.say("takes part")
    handle: Any = job.start(also if type(job).__name__.startswith("Async") else ran)
    try:
        await stage.next_command()
    finally:
        await stage.do(handle.stop())


class Every(Story):
    """One process runs the job while another stands by."""

    roles = {"work": work}

    def _places(self, cast: Cast) -> list[bytes]:
        return cast.keys(f"coord/every/{cast.name}/line/")

    def _one_runs_one_waits(self, cast: Cast) -> tuple[Subprocess, Subprocess]:
        first = cast.starts("work")
        first.wait_for("ran")
        second = cast.starts("work")
        until(lambda: len(self._places(cast)) == 2, "two places")
        return first, second

    def _goes_on(self, cast: Cast) -> None:
        newest = cast.keys(f"coord/every/{cast.name}/runs/")[-1]
        until(lambda: cast.keys(f"coord/every/{cast.name}/runs/")[-1] > newest, "another run")

    def _leaves(self, actor: Subprocess) -> None:
        actor.send_line("go")
        assert actor.wait_for_exit() == 0, actor.text

    def _all_leave(self, cast: Cast, *actors: Subprocess) -> None:
        for actor in actors:
            self._leaves(actor)
        until(lambda: not self._places(cast), "no places")
        assert len(cast.keys(f"coord/every/{cast.name}/runs/")) == 5
        assert len(cast.keys()) == 5 + 1, "only the runs and the schedule remain"

    def holder_killed(self, cast: Cast) -> None:
        """The other process takes over when the lease expires."""
        first, second = self._one_runs_one_waits(cast)
        first.kill()
        second.wait_for("ran")
        self._goes_on(cast)
        until(lambda: len(cast.keys(f"coord/every/{cast.name}/runs/")) == 5, "five runs")
        self._all_leave(cast, second)

    def server_restarted(self, cast: Cast) -> None:
        first, second = self._one_runs_one_waits(cast)
        cast.restarts_server()
        self._goes_on(cast)
        assert second.printed_at("ran") is None, "the job ran in two processes"
        until(lambda: len(cast.keys(f"coord/every/{cast.name}/runs/")) == 5, "five runs")
        self._all_leave(cast, second, first)

    def cancelled(self, cast: Cast) -> None:
        first, second = self._one_runs_one_waits(cast)
        second.signal(signal.SIGINT)
        assert second.wait_for_exit() != 0, second.text
        until(lambda: len(self._places(cast)) == 1, "one place")
        self._goes_on(cast)
        until(lambda: len(cast.keys(f"coord/every/{cast.name}/runs/")) == 5, "five runs")
        self._all_leave(cast, first)


STORY = Every()
