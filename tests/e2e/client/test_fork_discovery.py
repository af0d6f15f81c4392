"""Views and `serving()` objects that are created before a fork.

Each program runs after PRELUDE, which registers four instances of "orders". `in_child(function)` returns the text that
the function returns in a forked child.
"""

import subprocess
import sys

import pytest

from coord.testing.server import FaultyServer
from tests.support.servers import ROOT

pytestmark = pytest.mark.process

PRELUDE = """
import os, signal, socket, sys, threading, time
import coord
from tests.support.waiting import until

client = coord.connect(sys.argv[1], timeout=20)
for port in range(1, 5):
    client.register("orders", f"127.0.0.1:{port}", ttl=60).open()

def in_child(function):
    reader, writer = os.pipe()
    if os.fork() == 0:
        signal.alarm(30)
        os.write(writer, str(function()).encode())
        os._exit(0)
    os.close(writer)
    return os.read(reader, 1000).decode()
"""

PICKS_DIFFER = """
view = client.discover("orders", balance="random").open()
view.pick()

def forty_picks():
    return [view.pick().address[-1] for _ in range(40)]

assert in_child(forty_picks) != in_child(forty_picks)
"""

REQUESTS_ARE_FORGOTTEN = """
view = client.discover("orders", balance="least_loaded").open()
with view.picked():
    assert in_child(lambda: len({view.pick().address for _ in range(300)})) == "4"
"""

THE_LOCK_IS_NOT_INHERITED = """
view = client.discover("orders").open()
picking = threading.Thread(target=view._mirror._lock.acquire)
picking.start()
picking.join()
assert in_child(lambda: view.pick().service) == "orders"
"""

STM_PAUSES_DIFFER = """
from coord.recipes import stm
assert in_child(stm._random.random) != in_child(stm._random.random)
"""

SERVING_DEREGISTERS_ON_SIGTERM = """
listener = socket.create_server(("127.0.0.1", 0))
serving = client.serving("web", drain=0)

def instances_when_the_server_stops():
    found = []
    signal.signal(signal.SIGTERM, lambda *_: found.append(len(client.instances("web"))))
    serving.open()
    until(lambda: client.instances("web"), "it is registered")

    signal.raise_signal(signal.SIGTERM)
    until(lambda: found, "the server's handler has run")
    return found

assert in_child(instances_when_the_server_stops) == "[0]"
"""

PROGRAMS = {
    "picks differ": PICKS_DIFFER,
    "requests are forgotten": REQUESTS_ARE_FORGOTTEN,
    "the lock is not inherited": THE_LOCK_IS_NOT_INHERITED,
    "stm's pauses differ": STM_PAUSES_DIFFER,
    "serving deregisters on SIGTERM": SERVING_DEREGISTERS_ON_SIGTERM,
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_child_is_independent_of_its_parent(name: str, coord_server: FaultyServer) -> None:
    command = [sys.executable, "-c", PRELUDE + PROGRAMS[name], coord_server.url]
    subprocess.run(command, cwd=ROOT, timeout=90, check=True)
