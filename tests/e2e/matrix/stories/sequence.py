"""Processes that take IDs from one sequence."""

import signal

from tests.e2e.matrix.story import Cast, Stage, Story
from tests.e2e.support.actors import Actor


async def number(stage: Stage) -> None:
    """Take one ID per request."""
    ids = stage.client.sequence(stage.name)
    stage.say(f"got {await stage.do(ids.next())}")
    while await stage.next_command() == "more":
        stage.say(f"got {await stage.do(ids.next())}")


class Sequence(Story):
    """Two processes take IDs alternately."""

    roles = {"number": number}

    def _two(self, cast: Cast) -> tuple[Actor, Actor]:
        first = cast.starts("number")
        first.wait_for("got 1")
        second = cast.starts("number")
        second.wait_for("got 2")
        return first, second

    def _gets(self, actor: Actor, number: int) -> None:
        actor.tell("more")
        actor.wait_for(f"got {number}")

    def _ends(self, cast: Cast, *actors: Actor) -> None:
        for actor in actors:
            actor.tell("go")
            assert actor.end() == 0, actor.text
        assert len(cast.keys()) == 1

    def holder_killed(self, cast: Cast) -> None:
        """The IDs of a killed process are not issued again."""
        first, second = self._two(cast)
        first.kill()
        self._gets(second, 3)
        self._ends(cast, second)

    def server_restarted(self, cast: Cast) -> None:
        first, second = self._two(cast)
        cast.restarts_server()
        self._gets(first, 3)
        self._gets(second, 4)
        self._ends(cast, first, second)

    def cancelled(self, cast: Cast) -> None:
        first, second = self._two(cast)
        first.signal(signal.SIGINT)
        assert first.end() != 0, first.text
        self._gets(second, 3)
        self._ends(cast, second)


STORY = Sequence()
