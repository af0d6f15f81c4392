"""A publisher and a subscriber."""

import signal
from typing import Any

from tests.e2e.matrix.child import next_command, report
from tests.e2e.matrix.scenario import Scenario
from tests.e2e.support.subprocesses import Subprocess
from tests.support.both_apis import resolve


async def publish(client: Any, name: str) -> None:
    """Publish one message, and another on request."""
    topic = client.topic(name)
    await resolve(topic.publish("first"))
    report("published")
    await next_command()
    await resolve(topic.publish("second"))


async def subscribe(client: Any, name: str) -> None:
    """Report every message, starting with the oldest, until interrupted."""
    messages = await resolve(client.topic(name).subscribe(from_revision=0).open())
    report("reading")
    while True:
        message = await resolve(messages.receive())
        report(f"read {message.text}")


class TopicScenario(Scenario):
    """One process publishes while another subscribes."""

    def _start_publisher_and_subscriber(self) -> tuple[Subprocess, Subprocess]:
        subscriber = self.start(subscribe)
        subscriber.wait_for("reading")

        publisher = self.start(publish)
        publisher.wait_for("published")
        subscriber.wait_for("read first")
        return publisher, subscriber

    def _check_second_message(self, publisher: Subprocess, *subscribers: Subprocess) -> None:
        publisher.send_line("go")
        assert publisher.wait_for_exit() == 0, publisher.text
        for subscriber in subscribers:
            subscriber.wait_for("read second")

    def holder_killed(self) -> None:
        publisher, subscriber = self._start_publisher_and_subscriber()
        publisher.kill()
        self._check_second_message(self.start(publish), subscriber)

    def server_restarted(self) -> None:
        publisher, subscriber = self._start_publisher_and_subscriber()

        self.restart_server()
        self._check_second_message(publisher, subscriber)
        assert subscriber.stdout.text.count("read first") == 1, "nothing is read twice"

    def cancelled(self) -> None:
        publisher, subscriber = self._start_publisher_and_subscriber()

        subscriber.signal(signal.SIGINT)
        assert subscriber.wait_for_exit() != 0

        late = self.start(subscribe)
        late.wait_for("read first")
        self._check_second_message(publisher, late)
