"""Processes that increment one key, exactly once per call."""

import inspect
import signal
from typing import Any

from coord._core.coroutines import run_blocking
from tests.e2e.matrix.story import Cast, Stage, Story
from tests.e2e.support.subprocesses import Subprocess


def one_more(found: Any) -> str:
    return str(int(found.text if found else "0") + 1)


async def add(stage: Stage) -> None:
    """Increment on request, or hang in the middle of a transaction if instructed to."""
    while word := await stage.next_command():

        def blocking(txn: Any, word: str = word) -> str:
            written = one_more(txn.get(stage.name))
            if word == "hang":
                stage.say("hangs")
                run_blocking(stage.next_command())  # blocks forever
            txn.put(stage.name, written)
            return written

        async def awaited(txn: Any, word: str = word) -> str:
            written = one_more(await txn.get(stage.name))
            if word == "hang":
                stage.say("hangs")
                await stage.next_command()
            txn.put(stage.name, written)
            return written

        work = awaited if inspect.iscoroutinefunction(stage.client.stm) else blocking
        stage.say(f"made it {await stage.do(stage.client.stm(work, timeout=60))}")


class Stm(Story):
    """Two processes increment a key alternately."""

    roles = {"add": add}

    def _adds(self, actor: Subprocess, number: int) -> None:
        actor.send_line("add")
        actor.wait_for(f"made it {number}")

    def _ends(self, actor: Subprocess) -> None:
        actor.send_line("")
        assert actor.wait_for_exit() == 0, actor.text

    def _hangs(self, cast: Cast) -> Subprocess:
        actor = cast.starts("add")
        actor.send_line("hang")
        actor.wait_for("hangs")
        return actor

    def holder_killed(self, cast: Cast) -> None:
        """A process killed during a transaction writes nothing and blocks no other process."""
        hanging = self._hangs(cast)
        other = cast.starts("add")
        self._adds(other, 1)
        hanging.kill()
        self._adds(other, 2)
        self._ends(other)

    def server_restarted(self, cast: Cast) -> None:
        actor = cast.starts("add")
        self._adds(actor, 1)
        cast.restarts_server()
        self._adds(actor, 2)
        self._ends(actor)

    def cancelled(self, cast: Cast) -> None:
        """A process is interrupted in the middle of a transaction."""
        hanging = self._hangs(cast)
        other = cast.starts("add")
        hanging.signal(signal.SIGINT)
        assert hanging.wait_for_exit() != 0, hanging.text
        self._adds(other, 1)
        self._ends(other)


STORY = Stm()
