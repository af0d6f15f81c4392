"""Members that divide four shards."""

import signal
from typing import Any

from tests.e2e.matrix.story import TTL, Cast, Stage, Story
from tests.e2e.support.subprocesses import Subprocess
from tests.support.waiting import until

SHARDS = 4


async def member(stage: Stage) -> None:
    """Report the owned shards on request, and leave on an empty line."""
    part = stage.client.partitioner(stage.name, SHARDS, ttl=TTL, timeout=60)
    blocking = hasattr(part, "__enter__")
    opened: Any = part.__enter__() if blocking else await part.__aenter__()
    try:
        stage.say("in")
        while await stage.next_command():
            stage.say(f"owns {len(opened.owned)}")
    finally:
        await stage.do(opened.close())


class Partitioner(Story):
    """The test waits for the owners' keys."""

    roles = {"member": member}

    def _joins(self, cast: Cast) -> Subprocess:
        actor = cast.starts("member")
        actor.wait_for("in")
        return actor

    def _parts(self, cast: Cast) -> list[int]:
        """How many shards each owner has."""
        items = cast.client.range(f"coord/partitions/{cast.name}/shards/", prefix=True).items
        owners = [item.value for item in items]
        return sorted(owners.count(owner) for owner in set(owners))

    def _until_parts(self, cast: Cast, *parts: int) -> None:
        until(lambda: self._parts(cast) == list(parts), f"parts are {parts}")

    def _leaves(self, actor: Subprocess) -> None:
        actor.send_line("")
        assert actor.wait_for_exit() == 0, actor.text

    def _rest(self, cast: Cast) -> None:
        cast.until_keys(0, f"coord/partitions/{cast.name}/")

    def holder_killed(self, cast: Cast) -> None:
        """One member is killed, and the other takes over all shards when its lease expires."""
        first = self._joins(cast)
        second = self._joins(cast)
        self._until_parts(cast, 2, 2)
        first.kill()
        self._until_parts(cast, 4)
        self._leaves(second)
        self._rest(cast)

    def server_restarted(self, cast: Cast) -> None:
        """Existing members keep their shards, and a new member gets its share."""
        first = self._joins(cast)
        self._until_parts(cast, 4)
        cast.restarts_server()
        first.send_line("what")
        first.wait_for("owns 4")
        second = self._joins(cast)
        self._until_parts(cast, 2, 2)
        self._leaves(second)
        self._until_parts(cast, 4)
        self._leaves(first)
        self._rest(cast)

    def cancelled(self, cast: Cast) -> None:
        """One member is interrupted, and the other takes over all shards immediately."""
        first = self._joins(cast)
        second = self._joins(cast)
        self._until_parts(cast, 2, 2)
        first.signal(signal.SIGINT)
        assert first.wait_for_exit() != 0, first.text
        self._until_parts(cast, 4)
        self._leaves(second)
        self._rest(cast)


STORY = Partitioner()
