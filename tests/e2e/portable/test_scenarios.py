"""Real processes on the local server, using no platform-specific features.

The local server is the one that coord starts on demand when no address is given. `python(…)` starts an interpreter, and
`line(child)` reads the next line that it prints. `wait_for_exit(pid)` fails if the process does not end.
"""

import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil
import pytest

import coord
from coord._client.local_server import LocalServer
from coord.errors import LocalServerError
from tests.support.documents import DOCUMENTS, ROOT

type Start = Callable[..., subprocess.Popen[str]]

HOLD = "import coord, sys\nwith coord.lock('a', ttl=2): print('held', flush=True); sys.stdin.read()"
README = DOCUMENTS[ROOT / "README.md"]
COORD = ("-m", "coord")
# Prints the process id of a grandchild, whose parent waits for it.
FAMILY = (
    "import subprocess, sys; "
    "subprocess.run([sys.executable, '-c', "
    "'import os, time; time.sleep(0.3); print(os.getpid(), flush=True); time.sleep(60)'])"
)

pytestmark = pytest.mark.filterwarnings("ignore::coord.errors.LocalServerNotice")


@pytest.fixture(scope="module", autouse=True)
def local() -> Iterator[LocalServer]:
    # On macOS, pytest's own directories are too long for the server's socket.
    with TemporaryDirectory(ignore_cleanup_errors=True) as directory, pytest.MonkeyPatch.context() as patch:
        patch.setenv("COORD_LOCAL_DIR", str(Path(directory, "l")))
        patch.setenv("COORD_LOCAL", "1")
        patch.delenv("COORD_ENDPOINTS", raising=False)
        yield LocalServer()
        LocalServer().stop()


@pytest.fixture
def client() -> Iterator[coord.Client]:
    with coord.connect(timeout=60) as client:
        yield client


@pytest.fixture
def python() -> Iterator[Start]:
    with ExitStack() as stack:

        def start(*arguments: str) -> subprocess.Popen[str]:
            pipe = subprocess.PIPE
            child = stack.enter_context(
                subprocess.Popen([sys.executable, *arguments], stdin=pipe, stdout=pipe, text=True)
            )
            stack.callback(child.kill)
            return child

        yield start


def line(child: subprocess.Popen[str]) -> str:
    """Return the next line that the child prints."""
    assert child.stdout is not None
    return child.stdout.readline().strip()


def wait_for_exit(pid: int) -> None:
    deadline = time.monotonic() + 20
    with suppress(psutil.NoSuchProcess):
        while psutil.pid_exists(pid) and psutil.Process(pid).status() != psutil.STATUS_ZOMBIE:
            assert time.monotonic() < deadline, f"process {pid} is still running"
            time.sleep(0.05)


def test_two_processes_take_turns(python: Start, client: coord.Client) -> None:
    """Two processes each read and increment a key 20 times under a lock.

    Without exclusion, increments would be lost.
    """
    program = (
        "import coord\n"
        "with coord.connect(timeout=60) as client:\n"
        "    client.barrier('start', 2).wait()\n"
        "    for _ in range(20):\n"
        "        with client.lock('turns'): client.put('n', str(int(client.get('n').text) + 1))"
    )
    client.put("n", "0")

    children = [python("-c", program) for _ in range(2)]
    assert [child.wait() for child in children] == [0, 0]

    found = client.get("n")
    assert found
    assert found.text == "40"


def test_the_lock_of_a_killed_holder_passes_on(python: Start, client: coord.Client) -> None:
    holder = python("-c", HOLD)
    assert line(holder) == "held"
    assert client.lock("a").locked()

    holder.kill()
    with client.lock("a", timeout=30):
        pass


def test_the_local_server_survives_a_kill(local: LocalServer, client: coord.Client) -> None:
    """The next call starts a new server on the same data. The value is intact, and the lock is still held."""
    value = b"\r\n\n\x1a"  # Windows translates these bytes in text mode
    with client.lock("b", ttl=60) as held:
        held.put("kept", value)

        killed = local.status().pid
        psutil.Process(killed).kill()
        wait_for_exit(killed)

        found = client.get("kept")
        assert found
        assert found.value == value
        held.put("kept", "still the owner")

    assert local.status().pid != killed


def test_the_local_server_is_outside_appdata(monkeypatch: pytest.MonkeyPatch) -> None:
    """A Python from the Microsoft Store would get a private copy of the directory, and so a second server."""
    monkeypatch.delenv("COORD_LOCAL_DIR")
    assert "AppData" not in LocalServer().directory.relative_to(Path.home()).parts


def test_a_failure_at_startup_is_reported_in_readable_text(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error quotes the server's log, which Windows would write in its code page."""
    monkeypatch.setenv("COORD_LOCAL_IDLE", "Büro 用户")
    with TemporaryDirectory() as directory, pytest.raises(LocalServerError, match="got 'Büro 用户'"):
        LocalServer(Path(directory, "l")).ensure()


def test_a_command_runs_under_a_lock_and_its_exit_code_is_returned(python: Start) -> None:
    command = "import os; print(os.environ['ETCD_LOCK_KEY']); raise SystemExit(7)"
    child = python(*COORD, "lock", "c", "--", sys.executable, "-c", command)
    assert line(child).startswith("c/")
    assert child.wait() == 7


@pytest.mark.parametrize("event", ["coord is killed", "the lock is lost"])
def test_a_command_and_its_children_end_with_the_lock(python: Start, client: coord.Client, event: str) -> None:
    """The command under `coord lock` starts a process that prints its ID and sleeps. That process must end too.

    76 is the exit code for a lost lock.
    """
    child = python(*COORD, "lock", event, "--ttl", "4", "--", sys.executable, "-c", FAMILY)
    grandchild = int(line(child))

    if event == "coord is killed":
        child.kill()
    else:
        lock_key = client.range(f"{event}/", prefix=True).items[0]  # the lock is named after the event
        client.lease.revoke(lock_key.lease)
        assert child.wait() == 76

    wait_for_exit(grandchild)


# Each program leaves its port in `port`. gRPC listens on an IPv4 address through an IPv6 socket.
SERVERS = {
    "socket": """
import socket
server = socket.create_server(("127.0.0.1", 0))
port = server.getsockname()[1]
""",
    "grpc": """
import concurrent.futures, grpc
server = grpc.server(concurrent.futures.ThreadPoolExecutor())
port = server.add_insecure_port("127.0.0.1:0")
server.start()
""",
}
REGISTER = """
import coord, sys
with coord.serving(sys.argv[1]):
    print(port, flush=True)
    sys.stdin.read()
"""


@pytest.mark.socket_table
@pytest.mark.parametrize("kind", SERVERS)
def test_a_process_registers_the_port_that_it_serves(python: Start, client: coord.Client, kind: str) -> None:
    server = python("-c", SERVERS[kind] + REGISTER, kind)
    address = f"127.0.0.1:{line(server)}"

    with client.discover(kind) as view:
        assert next(iter(view.changes())).instance.address == address


@pytest.mark.parametrize("number", range(len(README)))
def test_the_readme_examples_run(number: int) -> None:
    """Each Python block of the README runs, and prints what its `# ->` comments say."""
    done = subprocess.run(
        [sys.executable, "-c", README[number]], input="\n", capture_output=True, text=True, check=False
    )

    assert done.returncode == 0, done.stderr
    for expected in re.findall(r"# -> (.+)$", README[number], re.M):
        assert expected in done.stdout


def test_the_cluster_fixture_survives_the_loss_of_a_member(coord_cluster) -> None:
    coord_cluster.members[0].process.kill()
    with coord.connect(coord_cluster.url, timeout=30) as client, client.lock("d"):
        pass
