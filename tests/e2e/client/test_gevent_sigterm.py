"""Under gevent, SIGTERM ends a process as it does with threads. Each program sends the signal to itself."""

import subprocess
import sys

import pytest

from tests.support.servers import ROOT, ServerProcess

pytestmark = [pytest.mark.process, pytest.mark.timeout(120)]

PROGRAM = """
from gevent import monkey
monkey.patch_all()

import coord, signal, socket, sys, threading, time

client = coord.connect(sys.argv[1], timeout=20)
coord.exit_on_sigterm()
{definition}
try:
    main()
    print("continued")
except SystemExit as error:
    print("exits with", error.code)
"""

AFTER_SERVING = """
def main():
    with socket.create_server(("127.0.0.1", 0)), client.serving("gevent", drain=0):
        while not client.instances("gevent"):
            time.sleep(0.01)
        signal.raise_signal(signal.SIGTERM)
        time.sleep(20)
"""

IN_ANOTHER_THREAD = """
def main():
    threading.Thread(target=signal.raise_signal, args=[signal.SIGTERM]).start()
    time.sleep(20)
"""

IN_THE_MAIN_THREAD = """
def main():
    signal.raise_signal(signal.SIGTERM)  # the hub gets no turn after this
"""

IN_A_GREENLET = """
def work():
    signal.raise_signal(signal.SIGTERM)
    print("the greenlet continued")

def main():
    import gevent
    gevent.spawn(work).join()
"""


@pytest.mark.parametrize(
    "definition",
    [AFTER_SERVING, IN_ANOTHER_THREAD, IN_THE_MAIN_THREAD, IN_A_GREENLET],
    ids=["after serving", "in another thread", "in the main thread", "in a greenlet"],
)
def test_sigterm_raises_system_exit_in_the_main_thread(server: ServerProcess, definition: str) -> None:
    """The program calls `exit_on_sigterm`, and then the `main` of `definition`. It prints the code of the `SystemExit`.

    143 is 128 + SIGTERM.
    """
    command = [sys.executable, "-c", PROGRAM.format(definition=definition), server.endpoint]

    done = subprocess.run(command, cwd=ROOT, timeout=90, capture_output=True, text=True, check=False)

    assert done.stdout == "exits with 143\n", done.stderr
