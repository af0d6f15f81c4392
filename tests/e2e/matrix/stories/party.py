"""Joining and monitoring a party."""

import signal

from tests.e2e.matrix.story import TTL, Cast, Stage, Story
from tests.e2e.support.subprocesses import Subprocess


async def join(stage: Stage) -> None:
    """Join, and leave on request."""
    me = await stage.do(stage.client.party(stage.name).join({"role": "x"}, ttl=TTL, id="a").open())
    try:
        stage.say("joined")  # the interrupt may arrive after this point
        await stage.next_command()
    finally:
        await stage.do(me.close())


async def watch(stage: Stage) -> None:
    """Report events until interrupted."""
    events = stage.client.monitor(stage.name).changes()
    stage.say("watching")
    while True:
        event = await stage.do(events.__anext__() if hasattr(events, "__anext__") else next(events))
        stage.say(f"{event.kind.value} {event.member.id}")


class Party(Story):
    """One process joins while another watches."""

    roles = {"join": join, "watch": watch}

    def _one_joins_one_watches(self, cast: Cast) -> tuple[Subprocess, Subprocess]:
        watches = cast.starts("watch")
        watches.wait_for("watching")
        joins = cast.starts("join")
        joins.wait_for("joined")
        watches.wait_for("joined a")
        return joins, watches

    def _leaves(self, joins: Subprocess, watches: Subprocess) -> None:
        joins.send_line("go")
        assert joins.wait_for_exit() == 0, joins.text
        watches.wait_for("left a")

    def holder_killed(self, cast: Cast) -> None:
        joins, watches = self._one_joins_one_watches(cast)
        joins.kill()
        watches.wait_for("vanished a")

    def server_restarted(self, cast: Cast) -> None:
        joins, watches = self._one_joins_one_watches(cast)
        cast.restarts_server()
        assert watches.printed_at("vanished") is None, "a server restart must not remove a member"
        self._leaves(joins, watches)

    def cancelled(self, cast: Cast) -> None:
        joins, watches = self._one_joins_one_watches(cast)
        joins.signal(signal.SIGINT)
        assert joins.wait_for_exit() != 0
        watches.wait_for("left a")
        watches.signal(signal.SIGINT)
        assert watches.wait_for_exit() != 0
        cast.until_keys(0, f"coord/parties/{cast.name}/")


STORY = Party()
