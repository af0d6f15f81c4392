"""The queue."""

import signal
from urllib.parse import quote

from tests.e2e.matrix.story import TTL, Cast, Stage, Story
from tests.e2e.support.subprocesses import Subprocess


async def have(stage: Stage) -> None:
    job = await stage.do(stage.client.queue(stage.name, ttl=2 * TTL).take())
    stage.say(f"have {job.text} {job.attempts}")
    await stage.next_command()
    await stage.do(job.ack())


def below(cast: Cast, place: str) -> str:
    return f"coord/queues/{quote(cast.name, safe='')}/{place}/"


def one_has_one_waits(cast: Cast) -> tuple[Subprocess, Subprocess]:
    cast.client.queue(cast.name).put("first")
    first = cast.starts("have")
    first.wait_for("have first 1")
    second = cast.starts("have")
    cast.until_keys(1, below(cast, "line"))
    assert second.printed_at("have") is None
    return first, second


def acknowledges(actor: Subprocess) -> None:
    actor.send_line("go")
    assert actor.wait_for_exit() == 0, actor.text


def is_done(cast: Cast) -> None:
    cast.until_keys(0, *(below(cast, place) for place in ("jobs", "ready", "taken", "line")))


class Handed(Story):
    """Jobs pass between consumers."""

    roles = {"have": have}

    def holder_killed(self, cast: Cast) -> None:
        """A waiting consumer receives the job of a killed one."""
        first, second = one_has_one_waits(cast)
        first.kill()
        second.wait_for("have first 2")
        acknowledges(second)
        is_done(cast)

    def server_restarted(self, cast: Cast) -> None:
        """A consumer keeps its job, and a waiting one receives the next."""
        first, second = one_has_one_waits(cast)
        cast.restarts_server()
        cast.client.queue(cast.name).put("second")
        second.wait_for("have second 1")
        acknowledges(first)
        acknowledges(second)
        is_done(cast)

    def cancelled(self, cast: Cast) -> None:
        """An interrupted consumer leaves the wait queue immediately, and the next job goes to another."""
        first, second = one_has_one_waits(cast)
        second.signal(signal.SIGINT)
        assert second.wait_for_exit() != 0, second.text
        cast.until_keys(0, below(cast, "line"))
        cast.client.queue(cast.name).put("second")
        third = cast.starts("have")
        third.wait_for("have second 1")
        acknowledges(first)
        acknowledges(third)
        is_done(cast)


STORY = Handed()
