"""Registering and finding a service."""

import signal

from tests.e2e.matrix.story import TTL, Cast, Stage, Story
from tests.e2e.support.subprocesses import Subprocess


async def serve(stage: Stage) -> None:
    """Register, and deregister on request."""
    registration = await stage.do(stage.client.register(stage.name, "10.0.0.1:80", ttl=TTL).open())
    stage.say("registered")
    await stage.next_command()
    await stage.do(registration.close())


async def look(stage: Stage) -> None:
    """Report added and removed instances until interrupted."""
    changes = stage.client.discover(stage.name).changes()
    stage.say("looking")
    while True:
        change = await stage.do(changes.__anext__() if hasattr(changes, "__anext__") else next(changes))
        stage.say(f"{change.kind.value} {change.instance.address}")


class Registry(Story):
    """One process registers while another watches."""

    roles = {"serve": serve, "look": look}

    def _one_serves_one_looks(self, cast: Cast) -> tuple[Subprocess, Subprocess]:
        looks = cast.starts("look")
        serves = cast.starts("serve")
        serves.wait_for("registered")
        looks.wait_for("joined 10.0.0.1:80")
        return serves, looks

    def _leaves(self, serves: Subprocess, looks: Subprocess) -> None:
        serves.send_line("go")
        assert serves.wait_for_exit() == 0, serves.text
        looks.wait_for("left 10.0.0.1:80")

    def holder_killed(self, cast: Cast) -> None:
        serves, looks = self._one_serves_one_looks(cast)
        serves.kill()
        looks.wait_for("left 10.0.0.1:80")

    def server_restarted(self, cast: Cast) -> None:
        serves, looks = self._one_serves_one_looks(cast)
        cast.restarts_server()
        assert looks.printed_at("left") is None, "a server restart must not deregister an instance"
        self._leaves(serves, looks)

    def cancelled(self, cast: Cast) -> None:
        serves, looks = self._one_serves_one_looks(cast)
        serves.signal(signal.SIGINT)
        assert serves.wait_for_exit() != 0
        looks.wait_for("left 10.0.0.1:80")
        looks.signal(signal.SIGINT)
        assert looks.wait_for_exit() != 0
        cast.until_keys(0, f"coord/services/{cast.name}/")


STORY = Registry()
