"""A cache of the keys that the test writes."""

import signal

from tests.e2e.matrix.story import Cast, Stage, Story
from tests.e2e.support.subprocesses import Subprocess


async def look(stage: Stage) -> None:
    """For each revision that the test sends, wait for it and report the contents."""
    cache = stage.client.cache(stage.name, prefix=True, timeout=60)
    blocking = hasattr(cache, "__enter__")
    opened = cache.__enter__() if blocking else await cache.__aenter__()
    try:
        stage.say("open")
        while revision := await stage.next_command():
            seen = await stage.do(opened.wait_for(int(revision), timeout=60))
            stage.say(f"sees {' '.join(item.text for item in seen.values())}")
    finally:
        await stage.do(cache.close())


class Cache(Story):
    """One process reads while the test writes."""

    roles = {"look": look}

    def _opens(self, cast: Cast) -> Subprocess:
        actor = cast.starts("look")
        actor.wait_for("open")
        return actor

    def _sees(self, cast: Cast, actor: Subprocess, *values: str) -> None:
        revision = 0
        for number, value in enumerate(values):
            revision = cast.client.put(f"{cast.name}/{number}", value).revision
        actor.send_line(str(revision))
        actor.wait_for(f"sees {' '.join(values)}")

    def _ends(self, actor: Subprocess) -> None:
        actor.send_line("")
        assert actor.wait_for_exit() == 0, actor.text

    def holder_killed(self, cast: Cast) -> None:
        """A cache has no holder, so one reader is killed and the other continues."""
        first = self._opens(cast)
        second = self._opens(cast)
        first.kill()
        self._sees(cast, second, "a", "b")
        self._ends(second)

    def server_restarted(self, cast: Cast) -> None:
        actor = self._opens(cast)
        self._sees(cast, actor, "a")
        cast.restarts_server()
        self._sees(cast, actor, "b", "c")
        self._ends(actor)

    def cancelled(self, cast: Cast) -> None:
        """A reader is interrupted while waiting for a revision that never arrives."""
        first = self._opens(cast)
        second = self._opens(cast)
        first.send_line(str(10**12))
        first.signal(signal.SIGINT)
        assert first.wait_for_exit() != 0, first.text
        self._sees(cast, second, "a")
        self._ends(second)


STORY = Cache()
