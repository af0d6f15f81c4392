"""A publisher and a subscriber."""

import signal

from tests.e2e.matrix.story import Cast, Stage, Story
from tests.e2e.support.subprocesses import Subprocess


async def publish(stage: Stage) -> None:
    """Publish one message, and another on request."""
    topic = stage.client.topic(stage.name)
    await stage.do(topic.publish("first"))
    stage.say("published")
    await stage.next_command()
    await stage.do(topic.publish("second"))


async def read(stage: Stage) -> None:
    """Report every message, starting with the oldest, until interrupted."""
    messages = await stage.do(stage.client.topic(stage.name).subscribe(from_revision=0).open())
    stage.say("reading")
    while True:
        stage.say(f"read {(await stage.do(messages.receive())).text}")


class Topic(Story):
    """One process publishes while another subscribes."""

    roles = {"publish": publish, "read": read}

    def _one_publishes_one_reads(self, cast: Cast) -> tuple[Subprocess, Subprocess]:
        reads = cast.starts("read")
        reads.wait_for("reading")
        publishes = cast.starts("publish")
        publishes.wait_for("published")
        reads.wait_for("read first")
        return publishes, reads

    def _goes_on(self, publishes: Subprocess, *readers: Subprocess) -> None:
        publishes.send_line("go")
        assert publishes.wait_for_exit() == 0, publishes.text
        for reads in readers:
            reads.wait_for("read second")

    def holder_killed(self, cast: Cast) -> None:
        publishes, reads = self._one_publishes_one_reads(cast)
        publishes.kill()
        self._goes_on(cast.starts("publish"), reads)

    def server_restarted(self, cast: Cast) -> None:
        publishes, reads = self._one_publishes_one_reads(cast)
        cast.restarts_server()
        self._goes_on(publishes, reads)
        assert reads.stdout.text.count("read first") == 1, "nothing is read twice"

    def cancelled(self, cast: Cast) -> None:
        publishes, reads = self._one_publishes_one_reads(cast)
        reads.signal(signal.SIGINT)
        assert reads.wait_for_exit() != 0
        late = cast.starts("read")
        late.wait_for("read first")
        self._goes_on(publishes, late)


STORY = Topic()
