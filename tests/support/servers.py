"""Test servers: the bundled server and etcd releases, behind one interface.

    with running("etcd37") as server:
        server.endpoint            # "http://127.0.0.1:23456"
        server.kill()              # SIGKILL
        server.start()             # again, same data directory and port

etcd 3.5 and newer are built with Go (`tests/support/golang.py`); 3.4 comes from Debian. A missing server raises
`ServerMissing`, and the fixtures in `tests/conftest.py` then skip the test, or fail it in CI.
"""

import functools
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import Self

import grpc
import psutil

import coord
from coord._system import files
from coord._system.processes import user_name
from coord._system.sockets import prepare_to_listen
from coord._wire import rpc_pb2
from coord.errors import CoordError
from tests.support import golang
from tests.support.waiting import until

KINDS = ("bundled", "etcd37", "etcd36", "etcd35", "etcd34")
ETCD = "etcd"  # the latest available release: 3.7, or Debian's 3.4 without Go
CLUSTER = "cluster"  # bundled members, only on request; see tests/support/faulty_cluster.py
ROOT = Path(__file__).resolve().parents[2]

# Below the kernel's default ephemeral range (32768-60999), so that no outgoing connection can take a port before the
# server binds it or while a killed server is down.
_PORTS = range(20000, 32000)
_READY_SECONDS = 30.0
_STOP_SECONDS = 20.0

quick_start = False  # set by tests/conftest.py, because the benchmarks must measure the real start


class ServerMissing(Exception):
    """This kind of server is not installed. The message says what to install."""


class ServerFailed(Exception):
    """The server failed to start or exited unexpectedly. The message ends with its log."""


def release_of(kind: str) -> str:
    """Return the release of a kind of etcd, such as "3.7" for "etcd37"."""
    digits = kind.removeprefix("etcd")
    return f"{digits[0]}.{digits[1]}"


def command(kind: str) -> list[str]:
    """Return the argument vector that starts a server of this kind, without flags.

    Raises:
        ServerMissing: If the server is not installed.
    """
    if kind == "bundled" and quick_start:
        return [sys.executable, "-P", str(ROOT / "tests/support/quick_server.py")]
    if kind == "bundled":
        return [sys.executable, "-m", "coord.server"]
    if kind.startswith("benchmarks."):
        return [sys.executable, "-m", kind]
    if kind == "etcd34":
        return [_etcd34()]

    try:
        return [str(golang.program("etcd", release_of(kind)))]
    except golang.GoMissing as missing:
        raise ServerMissing(str(missing)) from missing


@functools.cache
def newest_etcd() -> str:
    """Return the kind that `ETCD` resolves to on this machine."""
    try:
        command("etcd37")
    except ServerMissing as missing:
        print(f"{missing}: using Debian's etcd 3.4", file=sys.stderr)
        return "etcd34"
    return "etcd37"


@functools.cache
def _etcd34() -> str:
    """Return the path of etcd 3.4."""
    # Search all of PATH, since a newer release may precede Debian's.
    candidates = [os.environ.get("COORD_ETCD34", ""), *(f"{folder}/etcd" for folder in os.get_exec_path())]
    for path in candidates:
        if not os.access(path, os.X_OK):
            continue
        version = subprocess.run([path, "--version"], capture_output=True, text=True, check=False).stdout
        if version.startswith("etcd Version: 3.4."):
            return path

    raise ServerMissing("no etcd 3.4 on PATH or in COORD_ETCD34; Debian 12 has it: apt-get install etcd-server")


class Port:
    """A TCP port on 127.0.0.1 that is reserved against other test processes while this object is open."""

    def __init__(self) -> None:
        # A test process reserves a port by locking the file of that name.
        directory = Path(tempfile.gettempdir()) / f"coord-test-ports-{user_name()}"
        directory.mkdir(mode=0o700, exist_ok=True)

        # Try each port once, from a random start. Other programs ignore the locks, so it must be bindable too.
        offset = int.from_bytes(os.urandom(4), "big")
        for step in range(len(_PORTS)):
            number = _PORTS[(offset + step) % len(_PORTS)]
            self._lock = files.try_lock(directory / str(number))
            if self._lock is not None and _bindable(number):
                self.number = number
                return
            self.close()

        raise ServerFailed("no free port")

    def close(self) -> None:
        """Release the port."""
        lock = self._lock
        self._lock = None
        if lock is not None:
            files.unlock(lock)


def _bindable(number: int) -> bool:
    with socket.socket() as probe:
        prepare_to_listen(probe)
        try:
            probe.bind(("127.0.0.1", number))
        except OSError:
            return False
    return True


class ServerProcess:
    """One server process with its data directory, which outlives restarts and is removed by `close`."""

    def __init__(
        self,
        kind: str,
        *,
        flags: Sequence[str] = (),
        env: Mapping[str, str] | None = None,
        data_dir: str | os.PathLike[str] | None = None,
        client_url: str | None = None,
        probe: bool = True,
        peers: bool = False,
    ) -> None:
        """Prepare the server without starting it.

        Args:
            kind: One of `KINDS`, `ETCD`, or the name of a server module in `benchmarks`.
            flags: Additional etcd flags.
            env: Additional environment variables.
            data_dir: If given, `close` does not remove it.
            client_url: Replaces the TCP port, e.g. ``unix:///tmp/x/sock`` (bundled only).
            probe: Whether `start` waits for a linearizable read. Disable it for TLS, auth and clusters.
            peers: Open the peer port of a bundled server even if its flags name no cluster. This delays its first
                start, because it listens for calls from a running cluster.

        Raises:
            ServerMissing: If the server is not installed.
        """
        self.kind = newest_etcd() if kind == ETCD else kind
        self.argv = command(self.kind)
        self.home = Path(tempfile.mkdtemp(prefix=f"coord-{kind}-"))
        self.data_dir = Path(data_dir) if data_dir is not None else self.home / "data"
        self.flags = list(flags)
        self.env = dict(env or {})
        self.probe = probe
        self.peers = peers

        client_port = Port()
        peer_port = Port()
        self.ports = [client_port, peer_port]
        self.endpoint = client_url or f"http://127.0.0.1:{client_port.number}"
        self.peer_url = f"http://127.0.0.1:{peer_port.number}"

        self.log_path = self.home / "log"
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def target(self) -> str:
        """The endpoint as a gRPC target."""
        return self.endpoint.removeprefix("http://").removeprefix("https://")

    @property
    def pid(self) -> int:
        """Process ID of the running server."""
        assert self.process is not None
        return self.process.pid

    @property
    def running(self) -> bool:
        """Whether the process is alive, even if paused."""
        return self.process is not None and self.process.poll() is None

    def start(self, *, flags: Sequence[str] | None = None, wait: bool = True) -> Self:
        """Start or restart the server, optionally with different flags, and wait until it responds.

        Raises:
            ServerFailed: If the server exited or did not respond in time.
        """
        assert not self.running
        if flags is not None:
            self.flags = list(flags)

        # The test's flags come last, so that they override the usual ones.
        argv = [*_die_with_parent(), *self.argv, *self._usual_flags(), *self.flags]

        # Settings in the developer's shell must not reach the server.
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("ETCD_", "COORD_"))}
        environment |= {"PYTHONPATH": str(ROOT), **self.env}

        with open(self.log_path, "ab") as log:
            self.process = subprocess.Popen(
                argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment, cwd=self.home
            )

        if wait:
            self.wait_ready()
        return self

    def _usual_flags(self) -> list[str]:
        """Return the flags that give the server its own directory and ports."""
        flags = [
            f"--data-dir={self.data_dir}",
            f"--listen-client-urls={self.endpoint}",
            f"--advertise-client-urls={self.endpoint}",
            # etcd derives its IDs from the peer URLs, so two servers in a test must not share them.
            f"--initial-advertise-peer-urls={self.peer_url}",
        ]

        given: dict[str, str] = {}
        for flag in self.flags:
            name, _, value = flag.partition("=")
            given[name] = value

        # etcd always listens for peers. The bundled server gets a peer port only if the test needs one.
        is_bundled = self.kind == "bundled"
        has_member_list = "--initial-cluster" in given or "ETCD_INITIAL_CLUSTER" in self.env
        clustered = any(name.startswith(("--initial-cluster", "--discovery", "--join", "--peer")) for name in given)
        if self.peers or clustered or has_member_list or not is_bundled:
            flags.append(f"--listen-peer-urls={self.peer_url}")

        # Without a list of members, etcd must found a cluster of one. The bundled server needs no list for that.
        if not has_member_list and not is_bundled:
            member_name = given.get("--name", "default")
            flags.append(f"--initial-cluster={member_name}={self.peer_url}")

        if self.kind.startswith("etcd"):
            flags.append("--logger=zap")  # 3.4 writes unstructured text by default
        return flags

    def wait_ready(self, seconds: float = _READY_SECONDS) -> None:
        """Wait until a linearizable read succeeds.

        Raises:
            ServerFailed: If the process exited or the wait timed out.
        """
        if not self.probe:
            return

        deadline = time.monotonic() + seconds

        # Reconnect quickly, and do not inherit the backoff of another channel to the same address.
        options = [
            ("grpc.use_local_subchannel_pool", 1),
            ("grpc.initial_reconnect_backoff_ms", 50),
            ("grpc.min_reconnect_backoff_ms", 50),
            ("grpc.max_reconnect_backoff_ms", 200),
        ]
        with grpc.insecure_channel(self.target, options=options) as channel:
            read = channel.unary_unary("/etcdserverpb.KV/Range")
            request = rpc_pb2.RangeRequest(key=b"ready?").SerializeToString()

            while True:
                try:
                    read(request, timeout=0.5, wait_for_ready=True)
                    return
                except grpc.RpcError as error:
                    if not self.running:
                        raise ServerFailed(f"{self.kind} ended with {self._code()}\n{self.log_tail()}") from error
                    if time.monotonic() > deadline:
                        raise ServerFailed(f"{self.kind} does not answer: {error}\n{self.log_tail()}") from error

    def _code(self) -> int | None:
        return None if self.process is None else self.process.returncode

    def signal(self, number: int) -> None:
        """Send a signal to the server."""
        os.kill(self.pid, number)

    def stop(self) -> int:
        """Send SIGTERM, wait, and return the exit status, which is negative for a signal.

        Raises:
            ServerFailed: If the server did not exit in time. It is then killed.
        """
        return self._end(signal.SIGTERM)

    def kill(self) -> int:
        """SIGKILL and wait."""
        return self._end(signal.SIGKILL)

    def pause(self) -> None:
        """Send SIGSTOP, and wait until the process has stopped. It keeps its sockets open but does not respond."""
        self.signal(signal.SIGSTOP)

        # One thread receives the signal. Until it is scheduled, the others keep serving requests.
        process = psutil.Process(self.pid)
        until(lambda: process.status() == psutil.STATUS_STOPPED, "the server to stop")

    def resume(self) -> None:
        """SIGCONT after `pause`."""
        self.signal(signal.SIGCONT)

    def restart(self) -> None:
        """Stop, then start on the same data directory and port."""
        # etcd 3.7 takes six seconds to stop while clients are connected, which exceeds many TTLs.
        if self.kind == "bundled":
            self._end(signal.SIGTERM)
        else:
            self._end(signal.SIGKILL)
        self.start()

    def crash(self) -> None:
        """SIGKILL, then start on the same data directory and port."""
        self.kill()
        self.start()

    def lose_data(self) -> None:
        """Move the stopped server's data directory away, so that it starts as a new server."""
        unused_number = len(list(self.home.iterdir()))
        self.data_dir.rename(self.home / f"lost-{unused_number}")

    def _end(self, number: int) -> int:
        """Send a signal if the process still runs, wait for it to exit, and return its exit status."""
        assert self.process is not None
        if self.process.poll() is None:
            self.process.send_signal(number)

        try:
            return self.process.wait(_STOP_SECONDS)
        except subprocess.TimeoutExpired as error:
            self.process.kill()
            self.process.wait()
            raise ServerFailed(f"{self.kind} did not end on signal {number}\n{self.log_tail()}") from error

    def log(self) -> str:
        """Return everything that the server wrote to stdout and stderr, across restarts."""
        if not self.log_path.exists():
            return ""
        return self.log_path.read_text(errors="replace")

    def log_tail(self, lines: int = 30) -> str:
        """Return the last lines of the log."""
        return "\n".join(self.log().splitlines()[-lines:])

    def close(self) -> None:
        """Kill the process and remove its files."""
        if self.process is not None and self.process.poll() is None:
            self.process.kill()
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(_STOP_SECONDS)

        for port in self.ports:
            port.close()
        shutil.rmtree(self.home, ignore_errors=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class LastingThread(threading.Thread):
    """A thread that outlives the servers that it starts."""


def _die_with_parent() -> list[str]:
    """Return the prefix for a server's command that keeps it from outliving a killed test run, if there is one."""
    setpriv = shutil.which("setpriv")
    if setpriv is None:
        return []

    # The kernel sends the signal when the *thread* that spawned the server exits, which could be too early.
    thread = threading.current_thread()
    if thread is not threading.main_thread() and not isinstance(thread, LastingThread):
        return []

    return [setpriv, "--pdeathsig", "KILL"]


@contextmanager
def running(
    kind: str,
    *,
    flags: Sequence[str] = (),
    env: Mapping[str, str] | None = None,
    data_dir: str | os.PathLike[str] | None = None,
    client_url: str | None = None,
    probe: bool = True,
) -> Iterator[ServerProcess]:
    """Run a server for the duration of a `with` block.

    Raises:
        ServerMissing: If the server is not installed.
        ServerFailed: If the server does not start.
    """
    with ServerProcess(kind, flags=flags, env=env, data_dir=data_dir, client_url=client_url, probe=probe) as server:
        yield server.start()


@contextmanager
def running_cluster(kind: str, size: int = 3, *, flags: Sequence[str] = ()) -> Iterator[list[ServerProcess]]:
    """Run a cluster of members named m0, m1, … for the duration of a `with` block.

    Raises:
        ServerMissing: If the server is not installed.
        ServerFailed: If a member does not start.
    """
    members = [ServerProcess(kind) for _ in range(size)]
    try:
        initial = ",".join(f"m{number}={member.peer_url}" for number, member in enumerate(members))
        for number, member in enumerate(members):
            member.start(flags=[f"--name=m{number}", f"--initial-cluster={initial}", *flags], wait=False)

        # Wait only now, because no member is ready before the others have started.
        for member in members:
            member.wait_ready()
        yield members
    finally:
        for member in members:
            member.close()


def leader_of(members: Sequence[ServerProcess], seconds: float = _READY_SECONDS) -> ServerProcess:
    """Wait until a member reports that it is the leader, and return it.

    Raises:
        ServerFailed: If there is no leader in time.
    """
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        for member in members:
            if not member.running:
                continue

            with coord.connect(member.endpoint, timeout=5) as client:
                try:
                    status = client.status()
                except CoordError:
                    continue
            if status.leader == status.header.member_id:
                return member

    raise ServerFailed("no member leads")
