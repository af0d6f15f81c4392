"""An application whose log messages include its lock.

The program holds the lock "stock" with a TTL of 1 s, and logs its fencing token followed by the locks that the filter
adds, as in ``working with 7: {'stock': 7}``. After a loss it logs "lost", and then acquires the lock again.
`logged_tokens` returns the fencing tokens of the lines in which the two agree.
"""

import re

from tests.e2e.support.subprocesses import Subprocess, python
from tests.support.servers import ServerProcess
from tests.support.waiting import until

NOT_APPLICABLE = {
    "holder_killed": "each process names only what it holds itself",
    "clean_shutdown": "it keeps nothing outside the process",
}

PROGRAM = """
import coord, logging, threading
from coord.integrations.logging import HeldFilter

handler = logging.StreamHandler()
handler.setFormatter(logging.Formatter("%(message)s: %(held)s"))
handler.addFilter(HeldFilter())
logging.basicConfig(handlers=[handler])
while True:
    held = coord.lock("stock", ttl=1).acquire()
    while not held.lost:
        logging.warning("working with %s", held.fence)
        threading.Event().wait(0.05)
    for _ in range(20):  # the thread that renews leases may notice it a little later
        logging.warning("lost")
        threading.Event().wait(0.05)
"""


def start(server: ServerProcess) -> Subprocess:
    return python(PROGRAM, environment={"COORD_ENDPOINTS": server.endpoint})


def logged_tokens(program: Subprocess) -> set[str]:
    return set(re.findall(r"working with (\d+): {'stock': \1}", program.text))


def test_works(server: ServerProcess) -> None:
    """A message names the lock that its thread holds, with the fencing token."""
    with start(server) as program:
        until(lambda: logged_tokens(program), "the lock is logged")


def test_server_restarted(server: ServerProcess) -> None:
    """A lock lost during a server outage is no longer logged, but the next one is."""
    with start(server) as program:
        until(lambda: logged_tokens(program), "the lock is logged")

        server.kill()
        program.wait_for("lost: {}")

        before = logged_tokens(program)
        server.start()
        until(lambda: logged_tokens(program) - before, "the next lock")
