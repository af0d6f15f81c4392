"""A process is suspended for longer than its TTL and resumes believing that it still holds a lock."""

import signal
import sys

import pytest

import coord
from tests.e2e.support.subprocesses import Subprocess
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE

pytestmark = [pytest.mark.process, pytest.mark.timeout(120)]

HOLDER = """
import sys
import coord

url, name = sys.argv[1:]
with coord.connect(url) as client:
    held = client.lock(name, ttl=2).acquire()
    print("held", flush=True)
    sys.stdin.readline()
    try:
        held.put(name + "/data", "old")
    except coord.LockLost as lost:
        print(f"refused here: {lost.cause}")
    late = client.txn().when(*held.proof).put(name + "/data", "old").commit()
    print(f"done there: {late.succeeded}")
"""


def test_a_holder_that_wakes_up_too_late_writes_nothing(server: ServerProcess, prefix: bytes) -> None:
    """On waking up, the holder tries to write "old" twice. Its own client refuses `held.put` ("refused here").

    It then sends a transaction with the lock's condition, which the server rejects ("done there: False").
    """
    name = prefix.decode() + "stock"
    with Subprocess(sys.executable, "-c", HOLDER, server.endpoint, name, pipe_stdin=True) as holder:
        holder.wait_for("held")

        # The holder is suspended until its lease has expired and another client has written.
        holder.signal(signal.SIGSTOP)
        with coord.connect(server.endpoint) as client, client.lock(name, timeout=PATIENCE) as held:
            held.put(name + "/data", "new")
            holder.send_line("go on")
            holder.signal(signal.SIGCONT)
            assert holder.wait_for_exit() == 0, holder.text
            found = client.get(name + "/data")

        assert found is not None
        assert found.text == "new"
        assert holder.printed_at("refused here: ")
        assert holder.printed_at("done there: False")
