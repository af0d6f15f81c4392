"""Celery with a filesystem broker: multiple beat instances, and workers with unique tasks.

`shop` starts beats and workers for the application in `SHOP`, and `shop.sent()` counts the tasks in the broker. The
task "report" is due at the start, and then every hour or every PERIOD seconds. It prints whether the lock "stock" is
free. The task "sync" runs only once at a time for each user, and is retried on a conflict. A beat logs `LEADS` when it
is elected, and `SENDS` for each task.
"""

import os
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import pytest
from celery import Celery

import coord
import tests.e2e.integrations.folder_broker  # noqa: F401  # changes kombu
from tests.e2e.support.subprocesses import Subprocess
from tests.support.servers import ServerProcess
from tests.support.waiting import until

SHOP = """
import os, signal, threading, time
from datetime import datetime, timedelta, timezone

from celery import Celery, signals
from celery.schedules import schedule

import coord
import tests.e2e.integrations.folder_broker

coord.configure({endpoint!r})  # no environment variable names the server
app = Celery("shop", broker="filesystem://")
app.conf.update(
    broker_transport_options={{
        "data_folder_in": {folder!r}, "data_folder_out": {folder!r}, "control_folder": {folder!r} + "/control",
        "polling_interval": 0.05,
    }},
    worker_prefetch_multiplier=1,
    worker_lost_wait=0.1,
    coord_beat_ttl=2,
)
stop_when = os.environ.get("STOP_WHEN")


def stop(when):
    global stop_when
    if stop_when == when:
        stop_when = None
        os.kill(os.getpid(), signal.SIGSTOP)


class Period(schedule):
    def is_due(self, last_run_at):
        state = super().is_due(last_run_at)
        if state.is_due:
            stop("checked")
        return state


signals.before_task_publish.connect(lambda **_: stop("recorded"), weak=False)
period = Period(timedelta(seconds=float(os.environ.get("PERIOD", 3600))), app=app)
yesterday = datetime.now(timezone.utc) - timedelta(days=1)
app.conf.beat_schedule = {{"report": {{"task": "shop.report", "schedule": period, "last_run_at": yesterday}}}}


@app.task
def report():
    held = coord.lock("stock", ttl=2).acquire(blocking=False)
    print("stock is locked" if not held else "stock is free")
    if held:
        held.release()


@app.task(autoretry_for=(coord.AlreadyRunning,), default_retry_delay=0.2, max_retries=None, acks_late=True,
          reject_on_worker_lost=True)
@coord.unique("sync-{{user}}", on_conflict="raise", ttl=2)
def sync(user, seconds):
    print(f"synchronizing {{user}} in {{os.getpid()}}")
    time.sleep(seconds)
    print(f"synchronized {{user}}")


@app.task(acks_late=True, reject_on_worker_lost=True)
def export(token):
    try:
        held = coord.adopt(token, ttl=2).acquire()
    except coord.LockLost:
        with coord.lock("export"):
            print("acquired the lock after LockLost")
    else:
        print(f"adopted the lock with fence {{held.fence}}.", flush=True)
        os.kill(os.getpid(), signal.SIGKILL)


opened = []


@app.task
def keep(name):
    opened.append(coord.config(f"/{{name}}/", defaults={{"level": 0}}).open())
    opened.append(coord.register(name, "127.0.0.1:1", ttl=300).open())
    held = coord.lock(name, ttl=300).acquire()
    while not opened[0].status().processes:
        time.sleep(0.05)
    running = threading.Event()

    def work():
        running.set()
        time.sleep(300)

    def save(**_):
        held.put(f"{{name}} at exit", str(len(coord.instances(name))))

    signals.worker_process_shutdown.connect(save, weak=False)
    if name == "threaded":
        threading.Thread(target=work, daemon=True).start()
    if name == "periodic":
        coord.every(1, name=name).start(work)
        running.wait()
    print(f"{{name}} is kept by {{os.getpid()}}.", flush=True)
"""


def kill_group(pid: int) -> None:
    """Kill a worker with its children. One that is just starting would outlive it, and keep its output open."""
    with suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


class Shop:
    """An application, its broker, and its processes."""

    def __init__(self, folder: Path, endpoint: str, stack: ExitStack) -> None:
        self.folder = folder
        self.broker = folder / "broker"
        (self.broker / "control").mkdir(parents=True)
        (folder / "shop.py").write_text(SHOP.format(endpoint=endpoint, folder=str(self.broker)))
        self._stack = stack
        folders = {"data_folder_in": str(self.broker), "data_folder_out": str(self.broker)}
        folders["control_folder"] = str(self.broker / "control")
        self._app = Celery("test", broker="filesystem://", broker_transport_options=folders, set_as_current=False)

    def start(self, *arguments: str, **environment: str) -> Subprocess:
        command = (
            sys.executable,
            "-m",
            "celery",
            "--workdir",
            str(self.folder),
            "-A",
            "shop",
            *arguments,
            "-l",
            "info",
        )
        process = self._stack.enter_context(Subprocess(*command, environment=environment))
        self._stack.callback(kill_group, process.pid)
        return process

    def beat(self, **environment: str) -> Subprocess:
        return self.start("beat", "-S", "coord", "--pidfile=", **environment)

    def worker(self, *options: str) -> Subprocess:
        quiet = "--without-gossip", "--without-mingle", "--without-heartbeat"
        worker = self.start("worker", "-c", "2", *quiet, *options)
        worker.wait_for("ready.")
        return worker

    def send(self, task: str, *arguments: object) -> None:
        self._app.send_task(f"shop.{task}", arguments)

    def sent(self) -> int:
        """Return the number of tasks waiting in the broker."""
        return len(list(self.broker.glob("*.msg")))


@pytest.fixture
def shop(tmp_path: Path, endpoint: str) -> Iterator[Shop]:
    with ExitStack() as stack:
        yield Shop(tmp_path, endpoint, stack)


def wait_for_candidates(client: coord.Client, count: int) -> None:
    election = client.election("celery-beat/shop/leader")
    until(lambda: len(election.candidates()) == count, f"{count} beats compete")


LEADS = "this process leads"
SENDS = "Sending due task"


def test_works(shop: Shop, client: coord.Client) -> None:
    """Only one of two beats sends. Workers respect a lock held elsewhere, and retry a rejected task."""
    beats = [shop.beat(), shop.beat()]
    wait_for_candidates(client, count=2)

    with client.lock("stock"), client.unique("sync-alice"):
        worker = shop.worker()
        worker.wait_for("stock is locked")
        shop.send("sync", "alice", 0)  # the user, and how many seconds it takes
        worker.wait_for("Retry in")
        assert not worker.printed_at("synchronizing")
    worker.wait_for("synchronized alice")

    shop.send("report")
    worker.wait_for("stock is free")

    assert "".join(beat.text for beat in beats).count(SENDS) == 1


@pytest.mark.parametrize("when", ["checked", "recorded"])
def test_suspended_beat_sends_nothing_twice(shop: Shop, client: coord.Client, when: str) -> None:
    """A beat is suspended until another has taken over, and then resumes. The due task must be sent exactly once.

    If the first beat had only "checked" the schedule, the second one sends it. If it had "recorded" the run, the first
    one does.
    """
    # The first beat suspends itself with a task due, before or after it has recorded the run.
    first = shop.beat(STOP_WHEN=when)
    until(lambda: state_of(first.pid) == "T", "the beat stops before it sends")
    assert shop.sent() == 0

    second = shop.beat()
    second.wait_for(LEADS)
    if when == "checked":
        until(shop.sent, "the other beat sends the task")

    first.signal(signal.SIGCONT)
    wait_for_candidates(client, count=2)  # the first one has noticed that it is no longer the leader

    for beat in (first, second):
        beat.signal(signal.SIGTERM)
        assert beat.wait_for_exit() == 0, beat.text
    assert shop.sent() == 1


def state_of(pid: int) -> str:
    """Return the letter for a process's state in /proc. "T" means stopped."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


def test_holder_killed(shop: Shop, client: coord.Client) -> None:
    """Another beat replaces a killed one. Another worker process reruns the task of a killed one.

    If that task had adopted a lock, it acquires the lock normally the second time.
    """
    # The beat that sends is killed, and the other one takes over.
    first = shop.beat(PERIOD="0.3")
    second = shop.beat(PERIOD="0.3")
    wait_for_candidates(client, count=2)

    leader = until(lambda: next((beat for beat in (first, second) if beat.printed_at(SENDS)), None), "one beat sends")
    other = second if leader is first else first
    leader.kill()
    other.wait_for(SENDS)
    other.kill()

    # A task whose worker process is killed runs again.
    worker = shop.worker()
    shop.send("sync", "bob", 1)  # takes a second
    worker.wait_for("synchronizing bob in ")
    _, _, rest = worker.text.partition("synchronizing bob in ")
    pid = int(rest.split()[0])
    os.kill(pid, signal.SIGKILL)
    worker.wait_for("synchronized bob")

    # This task adopts a lock, and then kills its own process.
    with client.lock("export") as held:
        shop.send("export", held.detach(ttl="10m"))
    worker.wait_for(f"adopted the lock with fence {held.fence}.")
    worker.wait_for("acquired the lock after LockLost")


def test_server_restarted(shop: Shop, server: ServerProcess) -> None:
    """A beat keeps sending tasks after the coord server is killed and restarted."""
    beat = shop.beat(PERIOD="0.3")
    beat.wait_for(SENDS)

    server.crash()
    before = shop.sent()
    until(lambda: shop.sent() > before + 1, "it sends again")


def test_clean_shutdown(shop: Shop, client: coord.Client) -> None:
    """A beat and a worker exit and leave no lease. The next beat does not resend tasks."""
    first = shop.beat()
    worker = shop.worker()
    worker.wait_for("stock is free")

    worker.signal(signal.SIGTERM)  # Celery takes a few seconds to do this
    first.signal(signal.SIGTERM)
    assert first.wait_for_exit() == 0, first.text

    second = shop.beat()
    second.wait_for(LEADS)
    second.signal(signal.SIGTERM)
    assert second.wait_for_exit() == 0, second.text
    assert worker.wait_for_exit() == 0, worker.text

    assert not second.printed_at(SENDS)
    until(lambda: not client.lease.list(), "no lease is left")


def has_exited(pid: str) -> bool:
    return not Path(f"/proc/{pid}").exists()


def test_a_replaced_child_withdraws_its_keys(shop: Shop, client: coord.Client) -> None:
    """A worker's child exits after one task, which leaves a configuration, a registration and a lock open.

    It withdraws them after the application's exit handler, which uses the lock to store the number of instances. The
    lock remains if another thread might be using it, as in the cases "threaded" and "periodic".
    """
    worker = shop.worker("--max-tasks-per-child=1")
    for name in ("alone", "threaded", "periodic"):
        shop.send("keep", name)
        worker.wait_for(f"{name} is kept by ")
        pid = worker.text.partition(f"{name} is kept by ")[2].partition(".")[0]
        until(partial(has_exited, pid), "the child has exited")

        assert not client.config(f"/{name}/").status().processes
        assert not client.instances(name)
        assert client.lock(name).locked() == (name != "alone")

        saved = client.get(f"{name} at exit")
        assert saved is not None, "the handler no longer held its lock"
        assert saved.value == b"1", "the handler was no longer registered"
