"""The documented forms for a library's loop stop the old leader when it is cut off from the server."""

import re
import shlex
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from coord.testing.proxy import Link, Proxy
from coord.testing.server import FaultyServer
from tests.e2e.support import subprocesses
from tests.e2e.support.subprocesses import Subprocess
from tests.support.documents import ROOT, example
from tests.support.waiting import until

TTL = "8"

# The library's loop knows nothing of coord, ignores SIGTERM, and has a child process. Both processes keep a file
# locked for as long as they live, so a copy that starts too early cannot lock it.
BOT = """
import fcntl, http.server, os, signal

signal.signal(signal.SIGTERM, signal.SIG_IGN)
exclusive = open(os.environ["EXCLUSIVE_FILE"], "w")
try:
    fcntl.flock(exclusive, fcntl.LOCK_EX | fcntl.LOCK_NB)
except BlockingIOError:
    print("started, but another copy is running")
    raise

if os.fork():
    print("started alone")
signal.alarm(60)  # a process that coord fails to stop would keep the test's pipes open forever
http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler).serve_forever()
"""

BLOCKING_LIBRARY = """
import threading

class Bot:
    def run_polling(self):
        print("started")
        threading.Event().wait()

def create_bot():
    return Bot()
"""

# Like aiogram, it leaves its task running when the main call is cancelled.
ASYNCIO_LIBRARY = """
import asyncio

class Dispatcher:
    async def start_polling(self, bot):
        print("started")
        await asyncio.wait([asyncio.create_task(asyncio.Event().wait())])

def create_bot():
    return Dispatcher(), None
"""


def start_copy(endpoint: str, folder: Path) -> Subprocess:
    """Run the guide's command, with a shorter TTL and with `BOT` as its program."""
    page = (ROOT / "docs/manual/elections.md").read_text("utf-8")
    [command] = re.findall(r"^\$ coord (lock .+) python bot\.py$", page, re.M)
    arguments = shlex.split(re.sub(r"(?<=--ttl )\d+", TTL, command))

    environment = {"COORD_ENDPOINTS": endpoint, "EXCLUSIVE_FILE": str(folder / "exclusive")}
    return subprocesses.coord(*arguments, sys.executable, "-c", BOT, environment=environment)


def test_the_command_stops_the_first_copy_before_the_second_starts(coord_server: FaultyServer, tmp_path: Path) -> None:
    # Only the first copy reaches the server through this proxy.
    socket_path = coord_server.url.removeprefix("unix://")
    proxy = Proxy(f"{socket_path}1", socket_path)

    with ExitStack() as stack:
        proxy.start()
        stack.callback(proxy.stop)

        first = stack.enter_context(start_copy(f"{coord_server.url}1", tmp_path))
        first.wait_for("started alone")
        second = stack.enter_context(start_copy(coord_server.url, tmp_path))
        until(lambda: len(coord_server.direct.range("bot/", prefix=True).items) == 2, "the second copy waits")

        proxy.set_link(Link.DOWN)
        second.wait_for("started")
        assert second.stdout.text == "started alone"

        # It has to fail, or a supervisor might not restart it.
        assert first.wait_for_exit() == 76


def test_the_unit_restarts_a_program_that_exits_with_0(coord_server: FaultyServer) -> None:
    """The command passes that status on, so `Restart=on-failure` would let one copy after another end for good."""
    environment = {"COORD_ENDPOINTS": coord_server.url}
    with subprocesses.coord("lock", "bot", "--", sys.executable, "-c", "pass", environment=environment) as copy:
        assert copy.wait_for_exit() == 0

    page = (ROOT / "docs/operations/deployment.md").read_text("utf-8")
    [unit] = [block for block in re.findall(r"```ini\n(.*?)```", page, re.S) if "coord lock" in block]
    assert "Restart=always" in unit.splitlines()


@pytest.mark.parametrize(
    ("library", "main_call"),
    [(BLOCKING_LIBRARY, ".run_polling()"), (ASYNCIO_LIBRARY, ".start_polling(bot)")],
    ids=["blocking", "asyncio"],
)
def test_a_loss_in_a_lead_block_ends_the_process(coord_server: FaultyServer, library: str, main_call: str) -> None:
    program = library + example("reference/elections.md", main_call)
    with subprocesses.python(program, environment={"COORD_ENDPOINTS": coord_server.url}) as leader:
        leader.wait_for("started")

        with coord_server.partition():
            assert leader.wait_for_exit() == 1
