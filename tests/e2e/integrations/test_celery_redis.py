"""Celery with Redis: beats that lose their broker, and workers that follow a configuration.

Each beat has a Redis of its own, so that one of them can lose its broker. The task "report" is due every half second.
"""

import os
import shutil
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import redis

import coord
from tests.e2e.integrations.web import workers
from tests.e2e.support.subprocesses import Subprocess
from tests.support.servers import Port
from tests.support.waiting import until

SHOP = """
import os

import coord

if "FOLLOW" in os.environ:  # before Celery is imported
    say = lambda change: os.write(1, b"changed in %d.\\n" % os.getpid())
    config = coord.config("/shop/", on_change=say, call_on_open=False).open()

from celery import Celery

app = Celery("shop", broker=os.environ["BROKER"])
app.conf.update(beat_schedule={"report": {"task": "report", "schedule": 0.5}}, broker_connection_timeout=2)
"""


class Broker:
    """A Redis server that can be started again on the same port."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self.port = stack.enter_context(closing(Port())).number
        self.start()

    def start(self) -> None:
        command = ("redis-server", "--bind", "127.0.0.1", "--port", str(self.port), "--save", "")
        self.process = self._stack.enter_context(Subprocess(*command))
        self.process.wait_for("Ready to accept connections")

    def count_tasks(self) -> int:
        with redis.Redis("127.0.0.1", self.port) as connection:
            return connection.llen("celery")


type Celery = Callable[..., Subprocess]


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    if not shutil.which("redis-server"):
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)("redis-server is not installed")
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def celery(tmp_path: Path, endpoint: str, stack: ExitStack) -> Celery:
    (tmp_path / "shop.py").write_text(SHOP)

    def start(broker: Broker, *arguments: str, **variables: str) -> Subprocess:
        variables |= {"COORD_ENDPOINTS": endpoint, "BROKER": f"redis://127.0.0.1:{broker.port}"}
        command = ("celery", "--workdir", str(tmp_path), "-A", "shop", *arguments, "-l", "info")
        return stack.enter_context(workers(*command, environment=variables))

    return start


def test_a_beat_without_its_broker_makes_way(celery: Celery, stack: ExitStack, client: coord.Client) -> None:
    election = client.election("celery-beat/shop/leader")
    brokers = [Broker(stack), Broker(stack)]
    beats = [celery(brokers[0], "beat", "-S", "coord")]
    until(brokers[0].count_tasks, "the first beat sends")
    beats.append(celery(brokers[1], "beat", "-S", "coord"))
    until(lambda: len(election.candidates()) == 2, "the second is on standby")

    brokers[0].process.kill()
    until(brokers[1].count_tasks, "the second beat sends")

    # Without any broker, both stay out of the election.
    brokers[1].process.kill()
    until(lambda: not election.candidates(), "both have left")

    brokers[0].start()
    until(brokers[0].count_tasks, "the first beat sends again")
    assert [beat.text.count("leaves the election") for beat in beats] == [1, 1]


def test_a_beat_records_no_run_while_its_broker_hangs(celery: Celery, stack: ExitStack, client: coord.Client) -> None:
    broker = Broker(stack)
    broker.process.signal(signal.SIGSTOP)
    beat = celery(broker, "beat", "-S", "coord")

    beat.wait_for("leaves the election")
    assert client.get("celery-beat/shop/sent").version == 1, "only the takeover was recorded"

    broker.process.signal(signal.SIGCONT)
    until(broker.count_tasks, "the beat sends")


def test_each_worker_hears_of_a_change(celery: Celery, stack: ExitStack, client: coord.Client) -> None:
    quiet = ("--without-gossip", "--without-mingle", "--without-heartbeat")
    worker = celery(Broker(stack), "worker", "--concurrency=2", *quiet, FOLLOW="1")
    worker.wait_for("ready.")

    client.put("/shop/level", "1")
    until(lambda: worker.text.count("changed in") == 3, "the parent and both children have called the callback")
