"""A blocking program exits, or closes its client, while its background work is still running.

The module docstring of `coord._client.background` lists the steps of such a shutdown.
"""

import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

import coord
from tests.e2e.support.subprocesses import Subprocess
from tests.support.servers import ServerProcess

pytestmark = [pytest.mark.process, pytest.mark.timeout(120)]

KINDS = ["leader", "periodic", "worker"]

COMMON = """
import atexit, signal, sys, threading

def pause(message):
    print(message)
    input()

# This runs after coord's handler. It keeps the process and its work alive, as another library's handler might.
atexit.register(pause, "shutdown is over")

import coord
from coord._lifecycle.waits import waits

endpoint, namespace, kind = sys.argv[1:]
coord.configure(endpoint, namespace=namespace, timeout=20)
signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background jobs ignore it
waits.stopped_task = 0.05

began = threading.Event()
may_return = threading.Event()

def wait_for_permission(held):
    began.set()
    may_return.wait()

def start(api, work, grace=600):
    # Nothing releases this lock, so it shows whether the leases have been revoked.
    api.lock("witness", ttl=600).acquire()

    if kind == "worker":
        api.queue("work").put("item")
        handle = api.queue("work").consume(work, grace=grace).start()
    elif kind == "periodic":
        handle = api.every(1, name="work", guard="held").start(work)
    else:
        handle = api.election("work").leader_only(work).start()

    began.wait()
    return handle

def announce_waits(handle):
    join = handle._join

    def announce_and_join(timeout):
        print("waiting for the work")
        return join(timeout)

    handle._join = announce_and_join
"""

type Launch = Callable[[str, str], Subprocess]


@pytest.fixture
def launch(server: ServerProcess, prefix: bytes) -> Iterator[Launch]:
    """Starts a program with a kind of work, and kills it after the test."""
    with ExitStack() as stack:

        def start(program: str, kind: str) -> Subprocess:
            command = sys.executable, "-c", COMMON + program, server.endpoint, prefix.decode(), kind
            return stack.enter_context(Subprocess(*command, pipe_stdin=True, stdout_only=True))

        yield start


@pytest.fixture
def observer(server: ServerProcess, prefix: bytes) -> Iterator[coord.Client]:
    with coord.connect(server.endpoint, namespace=prefix) as client:
        yield client


def has_leases(observer: coord.Client) -> bool:
    return bool(observer.range("witness/", prefix=True).items)


# --- interruptions

EXIT = """
announce_waits(start(coord, wait_for_permission))
"""


@pytest.mark.parametrize("kind", KINDS)
def test_an_interrupted_exit_keeps_the_leases(launch: Launch, observer: coord.Client, kind: str) -> None:
    child = launch(EXIT, kind)
    child.wait_for("waiting for the work")

    child.signal(signal.SIGINT)
    child.wait_for("shutdown is over")
    assert has_leases(observer)

    child.send_line("")
    child.wait_for_exit()


CLOSE = """
client = coord.connect(endpoint, namespace=namespace, timeout=20)
announce_waits(start(client, wait_for_permission))
try:
    client.close()
except KeyboardInterrupt:
    pause("close was interrupted")
may_return.set()
"""

CLOSE_AGAIN = """
client.close()
pause("shutdown is over")
"""


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("ending", ["", CLOSE_AGAIN], ids=["exit", "close"])
def test_an_interrupted_close_keeps_the_leases_until_the_next_close_or_the_exit(
    launch: Launch, observer: coord.Client, kind: str, ending: str
) -> None:
    child = launch(CLOSE + ending, kind)
    child.wait_for("waiting for the work")

    child.signal(signal.SIGINT)
    child.wait_for("close was interrupted")
    assert has_leases(observer)

    child.send_line("")
    child.wait_for("shutdown is over")
    assert not has_leases(observer)


# --- leaders that wait for a view

WAIT_FOR_A_VIEW = """
view = coord.discover("orders").open()
config = coord.config("/app/").open()
cache = coord.cache("cached").open()

def work(leader):
    began.set()
    try:
        {wait}
    except coord.ClosedError:
        leader.put("checkpoint")

waits.stopped_task = 0.5  # lets the leader reach its wait
start(coord, work)
"""


@pytest.mark.parametrize(
    "wait",
    [
        "list(view.changes())",
        "list(config.changes())",
        "view.pick(timeout=None)",
        "cache.wait_for(2**60, timeout=None)",
    ],
)
def test_the_exit_wakes_a_leader_that_waits_for_a_view(launch: Launch, observer: coord.Client, wait: str) -> None:
    child = launch(WAIT_FOR_A_VIEW.format(wait=wait), "leader")
    child.wait_for("shutdown is over")

    assert observer.get("checkpoint") is not None
    assert not has_leases(observer)


# --- jobs that take longer than the grace period

STUCK_JOB = """
from coord._client import background

handle = start(coord, wait_for_permission, grace=1000)
waits.stopped_task = 100

# Waits for the worker advance a clock instead of taking time.
class Clock:
    now = 0.0

    def monotonic(self):
        return self.now

def join(timeout):
    clock.now += timeout
    if timeout:
        print("waited", round(timeout), "seconds")
    return False

clock = Clock()
background.time = clock
handle._join = join
"""


def test_the_exit_waits_for_a_worker_only_once(launch: Launch, observer: coord.Client) -> None:
    """The exit meets the worker again when it closes the default client. By then, the job has a new owner."""
    child = launch(STUCK_JOB, "worker")
    child.wait_for("shutdown is over")

    assert child.stdout.text.splitlines() == ["waited 1100 seconds", "shutdown is over"]
    assert not has_leases(observer)
