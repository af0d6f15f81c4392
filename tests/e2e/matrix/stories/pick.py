"""Choosing one of a service's instances for a call."""

import os
import signal

from tests.e2e.matrix.story import TTL, Cast, Stage, Story
from tests.e2e.support.subprocesses import Subprocess
from tests.support.waiting import until


async def serve(stage: Stage) -> None:
    """Register, and deregister on request."""
    registration = await stage.do(stage.client.register(stage.name, f"here:{os.getpid()}", ttl=TTL).open())
    stage.say("serves")
    await stage.next_command()
    await stage.do(registration.close())


async def call(stage: Stage) -> None:
    """Pick an instance on request, with no timeout."""
    view = stage.client.discover(stage.name)
    await stage.do(view.__aenter__() if hasattr(view, "__aenter__") else view.__enter__())
    stage.say("looks")
    number = 0
    while await stage.next_command():
        number += 1
        stage.say(f"asks {number};")
        instance = await stage.do(view.pick(timeout=None))
        stage.say(f"{number} goes to {instance.address};")


class Pick(Story):
    """Two servers and one caller."""

    roles = {"serve": serve, "call": call}

    def _two_serve_one_calls(self, cast: Cast) -> tuple[Subprocess, Subprocess, Subprocess]:
        calls = cast.starts("call")
        first = cast.starts("serve")
        second = cast.starts("serve")
        for serves in (first, second):
            serves.wait_for("serves")
        until(lambda: self._picked(calls) == {first.pid, second.pid}, "both are called")
        return first, second, calls

    def _picked(self, calls: Subprocess, times: int = 4) -> set[int]:
        """Check that the next picks rotate through the processes."""
        begun = calls.stdout.text.count("asks ")
        for number in range(begun + 1, begun + times + 1):
            calls.send_line("go")
            calls.wait_for(f"{number} goes to ")
        lines = [line for line in calls.stdout.text.splitlines() if "goes to here:" in line]
        return {int(line.partition("here:")[2].rstrip(";")) for line in lines[-times:]}

    def _only(self, serves: Subprocess, calls: Subprocess) -> None:
        until(lambda: self._picked(calls) == {serves.pid}, "the other one is not called any more")

    def holder_killed(self, cast: Cast) -> None:
        first, second, calls = self._two_serve_one_calls(cast)
        first.kill()
        self._only(second, calls)

    def server_restarted(self, cast: Cast) -> None:
        first, second, calls = self._two_serve_one_calls(cast)
        cast.server.kill()
        assert self._picked(calls) == {first.pid, second.pid}, "known instances must be picked during an outage"
        cast.server.start()
        second.send_line("go")
        assert second.wait_for_exit() == 0, second.text
        self._only(first, calls)

    def cancelled(self, cast: Cast) -> None:
        waits = cast.starts("call")
        waits_longer = cast.starts("call")
        for calls in (waits, waits_longer):
            calls.send_line("go")
            calls.wait_for("asks 1;")
        waits.signal(signal.SIGINT)
        assert waits.wait_for_exit() != 0
        assert waits_longer.printed_at("goes to") is None
        serves = cast.starts("serve")
        waits_longer.wait_for(f"1 goes to here:{serves.pid};")
        serves.signal(signal.SIGINT)
        assert serves.wait_for_exit() != 0
        cast.until_keys(0, f"coord/services/{cast.name}/")


STORY = Pick()
