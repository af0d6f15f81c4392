"""Clients correctly detect whether a restarted server has lost its data."""

import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial

import pytest

import coord
from coord.errors import ClosedError
from coord.testing.server import FaultyServer
from tests.e2e.support.subprocesses import Subprocess
from tests.support.servers import running
from tests.support.waiting import PATIENCE, in_thread, until

TTL = 3
type Acquired = Callable[[], None]
"""Called by each of the loops below whenever it becomes the owner or does its work."""

_PARTITIONERS_OPENED = threading.Barrier(2)  # the owner and the standby


def background_leader(client: coord.Client, acquired: Acquired) -> None:
    def work(leader: coord.Leadership) -> None:
        acquired()
        leader.lost.wait()

    client.election("background", ttl=TTL).leader_only(work).start().wait(timeout=None)


def leader_only(client: coord.Client, acquired: Acquired) -> None:
    def work(leader: coord.Leadership) -> None:
        acquired()
        while not leader.lost.wait(0.1):
            client.get("key", timeout=None)  # so that the function's own request reveals the loss

    client.election("foreground", ttl=TTL).leader_only(work)()


def transitions(client: coord.Client, acquired: Acquired) -> None:
    led = False
    for transition in client.election("roles", ttl=TTL).transitions():
        if transition.leader and not led:
            acquired()
        led = transition.leader is not None


def every(client: coord.Client, acquired: Acquired) -> None:
    client.every(0.2, name="job", ttl=TTL).start(acquired).wait(timeout=None)


def partitioner(client: coord.Client, acquired: Acquired) -> None:
    with client.partitioner("group", shards=1, ttl=TTL) as group:
        # A data loss during the opening is raised to the caller, so the standby must be past that point too.
        _PARTITIONERS_OPENED.wait(PATIENCE)

        for _ in group.changes():
            if group.owned:
                acquired()


def queue(client: coord.Client, acquired: Acquired) -> None:
    for job in client.queue("jobs", ttl=TTL):
        with job:
            acquired()


LOOPS = (background_leader, leader_only, transitions, every, partitioner, queue)


def test_all_loops_continue_one_ttl_after_the_server_lost_its_data() -> None:
    """Each of LOOPS runs a recipe forever, and records the time whenever it becomes the owner or does its work.

    The server restarts without its data. Every loop must work again, but only after one TTL, because until then an
    earlier owner may still believe that it owns something.
    """
    times: dict[str, list[float]] = {loop.__name__: [] for loop in LOOPS}
    stopping = threading.Event()

    def run(loop: Callable[[coord.Client, Acquired], None], client: coord.Client) -> None:
        with suppress(ClosedError):
            loop(client, lambda: times[loop.__name__].append(time.monotonic()))
        assert stopping.is_set(), f"{loop.__name__} has ended"

    with running("bundled") as server, ExitStack() as stack:
        with coord.connect(server.endpoint) as setup:
            for _ in range(200):  # the new server must not reach this revision before every client has noticed
                setup.put("key")
            setup.queue("jobs").put(b"before")

        for loop in LOOPS * 2:  # an owner and a standby each
            client = coord.connect(server.endpoint)
            client.get("key", timeout=None)  # a client that has never seen the old data cannot notice its loss
            stack.callback(in_thread(partial(run, loop, client)))
            stack.enter_context(client)
        stack.callback(stopping.set)

        until(lambda: all(times.values()), "all loops work")
        with coord.connect(server.endpoint) as setup:
            until(lambda: not setup.queue("jobs").depth().total, "the job is acknowledged")

        server.kill()
        server.lose_data()
        server.start(wait=False)
        restarted = time.monotonic()
        server.wait_ready()

        # From here on, only work after the restart is recorded.
        for found in times.values():
            found.clear()
        with coord.connect(server.endpoint) as setup:
            setup.queue("jobs").put(b"after")

        until(lambda: all(times.values()), "all loops work again")
        too_early = [name for name, found in times.items() if found[0] < restarted + TTL]
        assert too_early == []


@pytest.mark.slow
def test_a_lease_that_a_restart_renews_does_not_prove_its_holder_alive() -> None:
    """`unique` gives way to a holder whose lease is being renewed, but waits for a dead one and then runs."""
    hold = (
        "import coord, sys, time\nwith coord.connect(sys.argv[1]).unique('sync', ttl=5): print('held'); time.sleep(60)"
    )
    with FaultyServer() as server, coord.connect(server.url, timeout=PATIENCE) as client:
        with Subprocess(sys.executable, "-uc", hold, server.url) as holder:
            holder.wait_for("held")
            holder.kill()

        # The holder is dead. The restart resets its lease to the full TTL, which looks like a renewal.
        (lease,) = client.lease.list()
        result = in_thread(lambda: client.unique("sync").run(lambda: "ran"))
        until(lambda: client.lease.time_to_live(lease).remaining <= 1, "the lease is about to expire")
        server.restart()
        assert result() == "ran"
