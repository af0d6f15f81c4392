"""A key that a running function pins, through a failover, an exit, a fork and the end of its event loop."""

import subprocess
import sys

import pytest

import coord
from tests.support.servers import ROOT, leader_of, running_cluster
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.process

TTL = 15


@pytest.mark.slow
def test_a_closed_client_keeps_a_pinned_key_through_a_failover(server_kind: str) -> None:
    with running_cluster(server_kind) as members:
        leader = leader_of(members)
        survivors = [member.endpoint for member in members if member is not leader]

        with coord.connect([leader.endpoint, *survivors]) as client, coord.connect(survivors, timeout=20) as other:
            held = client.lock("x", ttl=TTL).acquire()

            def work() -> None:
                client.close()
                leader.kill()

                # A new leader restarts all leases, so this has to take longer than the election and a whole TTL.
                assert not other.lock("x").acquire(timeout=TTL + 6)

            held.to_thread(work)
            assert other.lock("x").acquire(timeout=PATIENCE)


PRELUDE = """
import asyncio, os, sys, threading
import coord

endpoint, namespace = sys.argv[1:]
client = coord.connect(endpoint, namespace=namespace)
began = threading.Event()
"""

DAEMON_THREAD = """
def work():
    began.set()
    threading.Event().wait()

held = client.lock("x", ttl=60).acquire()
threading.Thread(target=held.to_thread, args=[work], daemon=True).start()
began.wait()
"""

CLOSED_LOOP = """
async def lead(leader):
    await election.resign()
    loop.stop()
    await asyncio.Event().wait()

loop = asyncio.new_event_loop()
election = coord.aio.connect(endpoint, namespace=namespace).election("x", ttl=60)
task = loop.create_task(election.leader_only(lead)())
loop.run_forever()
assert client.lock("x").locked()

loop.close()
assert client.lock("x").acquire(timeout=20)
"""

FORKED_CHILD = """
def fork():
    if os.fork() == 0:
        client.lock("x").acquire().release()
        os._exit(0)

with client.lock("x", ttl=60) as held:
    held.to_thread(fork)
    assert not client.lock("x").acquire(timeout=1)
assert os.wait()[1] == 0
"""

PROGRAMS = {
    "exit": DAEMON_THREAD,
    "exit after close": DAEMON_THREAD + "client.close()",
    "shutdown": DAEMON_THREAD + "coord.shutdown(); os._exit(0)",
    "closed loop": CLOSED_LOOP,
    "a forked child waits for its parent": FORKED_CHILD,
}


@pytest.mark.parametrize("program", PROGRAMS)
def test_no_pin_is_left_behind(endpoint: str, prefix: bytes, program: str) -> None:
    command = [sys.executable, "-c", PRELUDE + PROGRAMS[program], endpoint, prefix.decode()]
    subprocess.run(command, cwd=ROOT, check=True, timeout=60)

    with coord.connect(endpoint, namespace=prefix) as other:
        assert other.lock("x").acquire(timeout=PATIENCE)
