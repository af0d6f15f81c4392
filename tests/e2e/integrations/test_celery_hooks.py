"""An application's own Celery hooks open configurations, and coord's resumption in the workers does not interfere."""

import re
from pathlib import Path

import pytest

import coord
from tests.e2e.integrations.web import workers
from tests.support.waiting import until

pytestmark = pytest.mark.linux

SHOP = """
import os, threading
import billiard
from celery import Celery, signals
import coord

def say(text):
    os.write(1, f"{text} in {os.getpid()}.\\n".encode())

def subscribe(name):
    return coord.config("/shop/", on_change=lambda _: say(f"{name} changed"), call_on_open=False, timeout=60).open()

# A process of the application's own, which is no sign that the pool has started.
billiard.Process(target=threading.Event().wait, daemon=True).start()

automatic = subscribe("automatic")
by_hand = subscribe("by hand")

# Some libraries fork on import. This one precedes the hooks below.
if not (child := os.fork()):
    os._exit(0)
os.waitpid(child, 0)

app = Celery("shop", broker="memory://")
app.conf.update(worker_proc_alive_timeout=60, worker_max_tasks_per_child=1)

@app.task
def retire():
    pass

@signals.worker_process_init.connect
def in_worker(**_):
    try:
        by_hand.open()
    except coord.UsageError:
        say("refused")
    say("started")

@signals.worker_ready.connect
def in_main_process(**_):
    global late
    late = subscribe("late")
    say("subscribed")
    retire.delay()
"""


def test_hooks_open_configurations_in_the_workers_and_in_the_main_process(
    tmp_path: Path, endpoint: str, client: coord.Client
) -> None:
    """The worker is replaced once, because only a replacement inherits what `worker_ready` has opened."""
    (tmp_path / "shop.py").write_text(SHOP)
    quiet = ("--without-gossip", "--without-mingle", "--without-heartbeat")
    command = ("celery", "--workdir", str(tmp_path), "-A", "shop", "worker", "--concurrency=1", *quiet)

    with workers(*command, environment={"COORD_ENDPOINTS": endpoint}) as celery:

        def pids(event: str) -> list[int]:
            return [int(pid) for pid in re.findall(rf"{event} in (\d+)\.", celery.text)]

        (main,) = until(lambda: pids("subscribed"), "the main process is ready", 60)
        (worker,) = until(lambda: pids("started")[1:], "the worker has been replaced", 60)
        assert not pids("refused")

        # The second change gives a callback that should not run the time to do so.
        for count in (1, 2):
            client.put("/shop/level", str(count))
            for name, pid in ("automatic", worker), ("by hand", worker), ("late", main):
                until(lambda: pids(f"{name} changed").count(pid) == count, f"{name} has the change")  # noqa: B023
        assert set(pids("late changed")) == {main}
