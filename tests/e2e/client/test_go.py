"""Locks and elections interoperate with Go's clientv3/concurrency on every server.

coord also discovers instances registered with clientv3/naming, and Go's gRPC resolves those registered by coord.

`peer(mode, name)` starts a Go program that uses etcd's own client. In the modes "mutex" and "election" it prints "have
KEY REVISION" once it is the owner. "observe" prints each leader, "resolve" prints the addresses of a service, and
"serve" registers one. Sending it the line "go" makes it release what it holds.
"""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import grpc
import pytest

import coord
from coord.integrations.grpc import add_health
from tests.e2e.support.subprocesses import Subprocess, python
from tests.support import golang
from tests.support.servers import ServerProcess
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

ROUNDS = 25

COUNTING = """
import sys, coord
endpoint, name, rounds = sys.argv[1:]
with coord.connect(endpoint, timeout=20) as client:
    for _ in range(int(rounds)):
        with client.lock(name, ttl=3):
            seen = client.get(name + ".counter")
            client.put(name + ".counter", str(int(seen.text if seen else 0) + 1))
print("done")
"""

type Peer = Callable[..., Subprocess]


@pytest.fixture(scope="session")
def program() -> Path:
    """The helper program that uses etcd's Go client."""
    try:
        return golang.program("gopeer")
    except golang.GoMissing as missing:
        pytest.skip(str(missing))


@pytest.fixture
def peer(program: Path, server: ServerProcess) -> Iterator[Peer]:
    """Starts the Go program in one of its modes. The line "go" makes it release what it holds."""
    with ExitStack() as stack:

        def start(kind: str, name: str, *arguments: str) -> Subprocess:
            return stack.enter_context(
                Subprocess(str(program), kind, server.endpoint, name, *arguments, pipe_stdin=True)
            )

        yield start


@pytest.fixture
def client(server: ServerProcess) -> Iterator[coord.Client]:
    with coord.connect(server.endpoint, timeout=PATIENCE) as connected:
        yield connected


@pytest.fixture
def name(prefix: bytes) -> str:
    return "go-" + prefix.decode().rstrip("/")


def _contenders(client: coord.Client, name: str) -> int:
    return len(client.range(name + "/", prefix=True, keys_only=True).items)


def test_we_wait_for_a_lock_of_go(client: coord.Client, peer: Peer, name: str) -> None:
    holder = peer("mutex", name)
    holder.wait_for("have")

    assert client.lock(name).acquire(blocking=False) is False
    (seen,) = client.lock(name).contenders()
    assert f"have {seen.key.decode()} " in holder.text

    holder.send_line("go")
    with client.lock(name, timeout=30) as held:
        assert held.fence > seen.create_revision


def test_go_and_python_lose_no_increment_under_one_lock(
    client: coord.Client, peer: Peer, server: ServerProcess, name: str
) -> None:
    """Two Go and two Python processes each read and increment a counter ROUNDS times, protected only by the lock."""
    processes = [peer("mutex", name, str(ROUNDS)) for _ in range(2)]

    with ExitStack() as stack:
        processes += [stack.enter_context(python(COUNTING, server.endpoint, name, str(ROUNDS))) for _ in range(2)]
        for process in processes:
            assert process.wait_for_exit(120) == 0, process.text

    counted = client.get(name + ".counter")
    assert counted is not None
    assert int(counted.text) == ROUNDS * len(processes)
    assert _contenders(client, name) == 0


def test_go_waits_for_our_leader_and_observes_the_same_leaders(client: coord.Client, peer: Peer, name: str) -> None:
    election = client.election(name)
    observer = peer("observe", name)
    with election.lead("ours") as leader:
        observer.wait_for("leader ours")
        leader.proclaim("ours, busy")
        observer.wait_for("leader ours, busy")

        waiting = peer("election", name)
        until(lambda: len(election.candidates()) == 2, "two stand")
        assert waiting.printed_at("have") is None
        leader.check()

    waiting.wait_for("have")
    observer.wait_for("leader go")
    found = election.leader()
    assert found is not None
    assert f"have {found.key.decode()} {found.term}" in waiting.text

    waiting.send_line("go")
    assert waiting.wait_for_exit() == 0, waiting.text
    assert election.leader() is None


def test_gos_grpc_resolves_what_ours_registers(client: coord.Client, peer: Peer, name: str) -> None:
    with client.register(name, "10.0.0.1:80", layout="go"):
        resolver = peer("resolve", name)
        resolver.wait_for("resolved [10.0.0.1:80]")

        with client.register(name, "10.0.0.2:80", layout="go"):
            resolver.wait_for(", 10.0.0.2:80]")

    resolver.wait_for("resolved []")

    resolver.send_line("go")
    assert resolver.wait_for_exit() == 0, resolver.text


def test_go_does_not_resolve_an_instance_that_fails_its_check(client: coord.Client, peer: Peer, name: str) -> None:
    healthy = True
    resolver = peer("resolve", name)
    with client.register(
        name,
        "10.0.0.1:80",
        layout="go",
        check=lambda: healthy,
        check_every=0.05,
        check_timeout=0.05,
        check_failures=1,
    ):
        resolver.wait_for("resolved [10.0.0.1:80]")

        healthy = False
        resolver.wait_for("resolved []")


def test_we_find_what_go_registers(client: coord.Client, peer: Peer, name: str) -> None:
    with client.discover(name, layout="go") as view:
        endpoint = peer("serve", name, "10.0.0.9:80")

        instance = view.pick(timeout=30)
        assert instance.address == "10.0.0.9:80"
        assert instance.id == "10.0.0.9:80"

        # The Go program registers this metadata.
        assert instance.metadata == {"zone": "a<b", "weight": "3"}
        assert client.instances(name, layout="go") == (instance,)

        endpoint.send_line("go")
        until(lambda: not view.instances, "it is gone")


def test_an_older_go_client_survives_our_metadata(client: coord.Client, server: ServerProcess, name: str) -> None:
    """That client panics for metadata that Go cannot compare, at the latest when the list of instances changes."""
    try:
        dialer = golang.program("dialer", golang.OLD_CLIENT)
    except golang.GoMissing as missing:
        pytest.skip(str(missing))

    with ExitStack() as stack:
        go = stack.enter_context(Subprocess(str(dialer), server.endpoint, name, pipe_stdin=True))

        def has_called(address: str) -> bool:
            assert go.running, go.text
            go.send_line("call")
            return f"called {address}" in go.text

        for version in "12":
            instance = grpc.server(ThreadPoolExecutor(2))
            add_health(instance)
            address = f"127.0.0.1:{instance.add_insecure_port('127.0.0.1:0')}"
            instance.start()
            stack.callback(instance.stop, 0)

            stack.enter_context(client.register(name, address, layout="go", metadata={"version": version}))
            until(partial(has_called, address), "Go calls the instance")
