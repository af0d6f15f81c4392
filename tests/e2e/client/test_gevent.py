"""Applications monkey-patched by gevent. All greenlets share one thread, which must never block."""

import subprocess
import sys
from collections.abc import Callable, Iterator

import pytest

import coord
from tests.conftest import make_server
from tests.support.servers import ROOT, ServerProcess

pytestmark = [pytest.mark.process, pytest.mark.timeout(120)]

USE = """
import gevent

ticks = 0

def tick():
    global ticks
    while True:
        gevent.sleep(0.001)
        ticks += 1

def others_run():
    "Whoever waits in the thread itself, half a second each time, makes this take minutes."
    until = ticks + 500
    while ticks < until:
        gevent.sleep(0.01)

def take(number):
    with client.lock("turn") as held:
        turns.append(number)
        others_run()
        held.check()

turns, seen = [], []
gevent.spawn(tick)
session = client.session(ttl=2)
with client.watch("watched") as watch:
    reader = gevent.spawn(lambda: seen.append(watch.next().events[0].item.text))
    gevent.joinall([gevent.spawn(take, number) for number in range(3)], raise_error=True)
    left = session.remaining()
    while session.remaining() <= left:  # until it was renewed
        left = session.remaining()
        gevent.sleep(0.01)
    client.put("watched", "x")
    reader.get()
client.close()
print(sorted(turns), seen)
"""

ELECT = """
import gevent, gevent.event

calls = []
elected = gevent.event.Event()

def on_elected():
    calls.append("elected")
    elected.set()

def on_ended():
    gevent.sleep(0.05)
    calls.append("ended")

first, second = (client.election("poller").start(on_elected=on_elected, on_ended=on_ended) for _ in range(2))
elected.wait()
with first, second:
    pass
client.close()
print(calls[:2], calls == calls[:2] * (len(calls) // 2))
"""

PATCHED_FIRST = """
from gevent import monkey
monkey.patch_all()
import coord, sys
client = coord.connect(sys.argv[1], timeout=20)
"""

PATCHED_IN_A_CHILD = """
import coord, os, sys
client = coord.connect(sys.argv[1], timeout=20)
parents = client.lock("parents").acquire()
child = os.fork()
if child:
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    parents.check()
    client.close()
    sys.exit(code)
from gevent import monkey
monkey.patch_all()
"""
"""As ``gunicorn --preload --worker-class=gevent`` does."""


@pytest.fixture(scope="module")
def shared() -> Iterator[ServerProcess]:
    with make_server("bundled") as server:
        yield server.start()


def output_of(begin: str, program: str, server: ServerProcess) -> str:
    limit = "import faulthandler\nfaulthandler.dump_traceback_later(60, exit=True)\n"

    done = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", begin + limit + program, server.endpoint],
        cwd=ROOT,
        timeout=90,
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize("begin", [PATCHED_FIRST, PATCHED_IN_A_CHILD], ids=["patched first", "patched in a child"])
def test_greenlets_lock_and_watch_while_others_run(shared: ServerProcess, begin: str) -> None:
    """Three greenlets take turns with a lock, a fourth waits on a watch, and a session is renewed.

    Each holder waits for 500 ticks of yet another greenlet, so a wait that blocked the thread would make the program
    time out. It prints who had a turn, and the value that the watch saw.
    """
    assert output_of(begin, USE, shared) == "[0, 1, 2] ['x']\n"


def test_the_callbacks_of_two_candidates_take_turns(shared: ServerProcess) -> None:
    assert output_of(PATCHED_FIRST, ELECT, shared) == "['elected', 'ended'] True\n"


@pytest.mark.parametrize(
    "use",
    [
        lambda client: client.get("a"),
        lambda client: client.lock("a").acquire(),
        lambda client: client.watch("a").__enter__(),
    ],
)
def test_eventlet_gets_a_clear_error(
    shared: ServerProcess, use: Callable[[coord.Client], object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("select.poll")  # as eventlet.monkey_patch() does
    with coord.connect(shared.endpoint) as client, pytest.raises(coord.UsageError, match="eventlet"):
        use(client)


SERVES = """
import _socket, os, socket, time

foreign, peer = _socket.socketpair()
with socket.create_server(("127.0.0.1", 0)), client.serving("blocking-sockets", drain=0):
    while not client.instances("blocking-sockets"):
        time.sleep(0.01)
assert os.get_blocking(foreign.fileno())
"""


def test_serving_leaves_other_sockets_blocking(shared: ServerProcess) -> None:
    """Under systemd, standard output is such a socket, and would lose lines."""
    subprocess.run([sys.executable, "-c", PATCHED_FIRST + SERVES, shared.endpoint], cwd=ROOT, timeout=90, check=True)


TIMES_OUT = """
import gevent, threading, time

calls = threading.Semaphore(0)

def time_out():
    calls.release()
    with gevent.Timeout(0.001):
        time.sleep(60)

with client.every("10ms", name="inside").start(time_out):
    for _ in range(2):
        assert calls.acquire(timeout=20)

def time_out_the_caller():
    raise around_run

with gevent.Timeout(None, False) as around_run:
    client.every("10ms", name="around").run(time_out_the_caller)
"""


def test_a_gevent_timeout_fails_only_one_background_call_but_ends_run(shared: ServerProcess) -> None:
    """`gevent.Timeout` is not an `Exception`."""
    subprocess.run([sys.executable, "-c", PATCHED_FIRST + TIMES_OUT, shared.endpoint], cwd=ROOT, timeout=90, check=True)
