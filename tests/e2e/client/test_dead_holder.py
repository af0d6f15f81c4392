"""The local server revokes the sessions of a process that has exited, and nothing else.

The local server is the one that coord starts on demand. It watches the process at the other end of its Unix socket, if
that is the owner of a session (a lease that the client renews).

`holder()` starts a process that acquires "lock", prints "held" and sleeps. Leaving its `with` block kills it. Its TTL
is 600 s by default, so a lock that becomes free during a test was revoked, and has not expired. `exists(client,
prefix)` returns whether such a key is left after the server has handled all exits so far.
"""

import contextlib
import json
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import suppress

import psutil
import pytest

import coord
from coord._client.local_server import LocalServer
from coord.errors import LeaseNotFound
from tests.e2e.support import subprocesses
from tests.e2e.support.subprocesses import Subprocess, alive, python
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.process, pytest.mark.filterwarnings("ignore::coord.errors.LocalServerNotice")]

HOLDER = """
import os, sys, time
import coord
{before}
client = coord.connect(*sys.argv[1:])
guard = client.lock("lock", ttl={ttl}).acquire()
{after}
print("held", flush=True)
time.sleep(600)
"""


def holder(*url: str, before: str = "", after: str = "", ttl: int = 600) -> Subprocess:
    """Start a process that holds "lock". It runs the code `before` it connects, and `after` it has the lock."""
    return python(HOLDER.format(before=before, after=after, ttl=ttl), *url)


@pytest.fixture(scope="module")
def local(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalServer]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("COORD_LOCAL", "1")
        patch.setenv("COORD_LOCAL_DIR", str(tmp_path_factory.mktemp("dead") / "local"))
        patch.delenv("COORD_ENDPOINTS", raising=False)
        patch.delenv("ETCDCTL_ENDPOINTS", raising=False)

        server = LocalServer()
        with python("import coord; coord.connect(timeout=30).get('start')") as starter:
            assert starter.wait_for_exit() == 0, starter.text
        yield server
        server.stop()


@pytest.fixture
def client(local: LocalServer) -> Iterator[coord.Client]:
    with coord.connect(timeout=PATIENCE) as client:
        for lease in client.lease.list():
            with suppress(LeaseNotFound):  # the server revoked it first
                client.lease.revoke(lease)
        yield client


def exists(client: coord.Client, prefix: str) -> bool:
    """Return whether a key remains once the server has handled all exits so far, which takes at most two writes."""
    for _ in range(2):
        client.put("sync", "")
    return client.range(prefix, prefix=True).count > 0


def test_a_killed_holder_loses_its_sessions_but_not_its_explicit_leases(client: coord.Client) -> None:
    """The holder also writes a key on a lease from `lease.grant`, and one on a session. This process holds "ours"."""
    after = """
client.put("explicit", "", lease=client.lease.grant(600).id)
client.put("session", "", lease=client.session(500).lease)
"""
    with holder(after=after) as dead, client.lock("ours"):
        dead.wait_for("held")

        dead.signal(signal.SIGKILL)  # not reaped: a zombie has exited too
        with client.lock("lock", timeout=PATIENCE):
            assert not exists(client, "session")
            assert exists(client, "explicit")
            assert exists(client, "ours")

            latest = client.history("lock").events[-3:]
            assert [event.cause for event in latest if event.action == "lease_ended"] == ["expired"]


def test_a_paused_holder_keeps_its_lock_until_the_ttl_ends(client: coord.Client) -> None:
    with holder(ttl=3) as paused:
        paused.wait_for("held")

        paused.signal(signal.SIGSTOP)
        assert exists(client, "lock")
        with client.lock("lock", timeout=PATIENCE):
            assert paused.running


@pytest.mark.parametrize(
    "after",
    [
        "os.execv(sys.executable, [sys.executable, '-c', 'print(\"held\", flush=True); import time; time.sleep(600)'])",
        "if not os.fork(): client.session(600); os._exit(0)\nos.wait()",
    ],
    ids=["all connections are closed", "a forked child exits"],
)
def test_the_lock_stays_as_long_as_the_process(client: coord.Client, after: str) -> None:
    """The holder replaces itself with `exec`, or its child opens a session and exits.

    Neither is the holder's own exit.
    """
    with holder(after=after) as process:
        process.wait_for("held")
        assert exists(client, "lock")
        assert len(client.lease.list()) == 1

        process.kill()
        assert not exists(client, "lock")


RELAY = """
import sys, time
from coord.testing.proxy import Proxy
Proxy(*sys.argv[1:]).start()
print("listening", flush=True)
time.sleep(600)
"""


def test_nothing_is_watched_behind_a_relay(client: coord.Client, local: LocalServer) -> None:
    """The holder connects through a proxy process.

    The lock survives the death of either, because neither is watched.
    """
    path = str(local.directory / "relay.sock")
    with python(RELAY, path, str(local.directory / "server.sock")) as relay:
        relay.wait_for("listening")

        with holder(f"unix://{path}") as process:
            process.wait_for("held")

            # The server's peer is the relay, whose exit says nothing about the holder.
            relay.kill()
            assert exists(client, "lock")

    # Nor does the server see the holder's own exit.
    assert exists(client, "lock")


@pytest.mark.parametrize("part", range(4), ids=["machine", "PID namespace", "process id", "start time"])
def test_a_peer_that_only_resembles_the_owner_is_not_watched(client: coord.Client, part: int) -> None:
    # The holder reports an identity that differs from its real one in one part.
    before = f"""
from coord._system import exits
parts = exits.identity(os.getpid()).split("/")
parts[{part}] += "0"
exits.identity = lambda pid: "/".join(parts)
"""
    with holder(before=before) as process:
        process.wait_for("held")

    # The holder has been killed, but the server did not take it for the owner, so the lock stays.
    assert exists(client, "lock")


def test_a_lease_that_reuses_the_id_of_a_session_is_not_revoked(client: coord.Client) -> None:
    """The holder's lease is revoked, and a new one is granted under the same ID.

    The holder's death must not end that.
    """
    with holder() as process:
        process.wait_for("held")

        (lease,) = client.lease.list()
        client.lease.revoke(lease)
        client.put("reused", "", lease=client.lease.grant(600, id=lease).id)

    assert exists(client, "reused")


def test_a_restarted_server_learns_the_owner_from_the_next_renewal(client: coord.Client, local: LocalServer) -> None:
    server = json.loads((local.directory / "server.json").read_text())["pid"]

    # The holder kills the server, starts a new one with a request, and waits for its next renewal.
    after = f"""
os.kill({server}, 9)
client.get("restart", timeout=None)
left = guard.remaining()
while guard.remaining() <= left:
    left = guard.remaining()
    time.sleep(0.05)
"""

    with holder(after=after, ttl=12) as process:
        process.wait_for("held")
        assert exists(client, "lock")

    # The holder has been killed, and the new server has revoked its lease without waiting for the TTL.
    assert not exists(client, "lock")


WORKER = """
import socket, sys, time
import coord
port = socket.create_server(("127.0.0.1", int(sys.argv[1])), reuse_port=True)
with coord.lock(f"worker-{sys.argv[1]}"), coord.serving("orders"):
    print("serving", flush=True)
    time.sleep(600)
"""


def test_a_shared_registration_stays_while_its_worker_is_replaced(client: coord.Client) -> None:
    """Two workers listen on one port and share one instance key, which is on the first worker's lease.

    When that worker is killed, its lock goes immediately. The instance key moves to the second worker's lease without
    ever being deleted, as its unchanged `create_revision` shows.
    """
    with python(WORKER, "0") as first:
        until(lambda: client.instances("orders"), "the registration")
        (instance,) = client.instances("orders")
        before = client.get(instance.key)

        _, _, port = instance.address.rpartition(":")
        with python(WORKER, port) as second:
            second.wait_for("serving")

            first.kill()
            assert not exists(client, "worker-0")
            assert before is not None
            until(lambda: (now := client.get(instance.key)) and now.lease != before.lease, "the takeover")
            after = client.get(instance.key)

    assert after is not None
    assert after.create_revision == before.create_revision


@pytest.mark.parametrize("killed", [0, 1])
def test_the_descendants_of_a_command_do_not_survive_its_supervisor(client: coord.Client, killed: int) -> None:
    """`coord lock` runs its command, which forks, under two supervisor processes. One of those is killed.

    The lock becomes free, and both processes of the command end.
    """
    command = (sys.executable, "-c", "import os, time; os.fork() or print('running', flush=True); time.sleep(600)")
    with subprocesses.coord("lock", "lock", "--", *command) as process:
        process.wait_for("running")
        commands = psutil.Process(process.pid).children(recursive=True)

        try:
            commands[killed].kill()
            with client.lock("lock", timeout=PATIENCE):
                until(lambda: not any(alive(child.pid) for child in commands), "the exit of the descendants")
        finally:
            for child in commands:
                with contextlib.suppress(psutil.Error):
                    child.kill()


@pytest.mark.parametrize("supervisor_dies", [False, True])
def test_the_lock_of_a_command_is_not_free_before_it_has_stopped(client: coord.Client, supervisor_dies: bool) -> None:
    """`coord lock` runs its command, which forks, under two supervisors that stop it if `coord lock` dies.

    The lock becomes free only after they have done so. If the supervisors die too, part of the command keeps
    running, and the lock must stay.
    """
    command = (sys.executable, "-c", "import os, time; os.fork() or print('running', flush=True); time.sleep(600)")
    with subprocesses.coord("lock", "lock", "--ttl", "600", "--", *command) as process:
        process.wait_for("running")
        backstop, supervisor, *commands = psutil.Process(process.pid).children(recursive=True)

        try:
            # `coord lock` dies, while the supervisors cannot yet stop the command.
            backstop.suspend()
            process.kill()
            assert exists(client, "lock")
            if supervisor_dies:
                supervisor.kill()  # first, or it would react to the death of the other
                until(lambda: not alive(supervisor.pid), "the exit of the supervisor")
                backstop.kill()
                until(lambda: not alive(backstop.pid), "the exit of the backstop")
                assert alive(commands[-1].pid)
                assert exists(client, "lock")
            else:
                backstop.resume()
                with client.lock("lock", timeout=PATIENCE):
                    assert not any(alive(child.pid) for child in commands)
        finally:
            for child in (backstop, supervisor, *commands):
                if child.is_running():
                    os.kill(child.pid, signal.SIGKILL)
