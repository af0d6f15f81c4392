"""The server as a process: exit codes, messages, signals, addresses, readiness.

`server` is a bundled server that has not started yet. Its `stop()` sends SIGTERM and returns the exit status, which is
-SIGTERM after a clean stop. `run` runs another server until it exits. `call` sends one gRPC request; a status with a
`leader` shows that the server works.
"""

import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from coord._client.local_server import LocalServer
from coord._wire import methods, rpc_pb2
from coord.server.run.local_cluster import LocalCluster
from tests.support.servers import ROOT, Port, ServerFailed, ServerProcess
from tests.support.timing import check_elapsed
from tests.support.waiting import until

pytestmark = pytest.mark.process

SECONDS = 30.0


def run(*flags: str, env: dict[str, str] | None = None, cwd: Path | None = None) -> subprocess.CompletedProcess[str]:
    """Run the server command until it exits."""
    environment = {k: v for k, v in os.environ.items() if not k.startswith("ETCD_")}
    return subprocess.run(
        [sys.executable, "-m", "coord.server", *flags],
        capture_output=True,
        text=True,
        timeout=SECONDS,
        env={**environment, "PYTHONPATH": str(ROOT), **(env or {})},
        cwd=cwd or tempfile.gettempdir(),
        check=False,
    )


def lines_of(text: str) -> list[dict[str, Any]]:
    """Return the JSON log lines, skipping any other output that a test provokes."""
    return [json.loads(line) for line in text.splitlines() if line.startswith("{")]


def call(target: str, method: methods.Method, request: Any, **settings: Any) -> Any:
    """Send one request on a new grpcio channel, and return the response."""
    with grpc.insecure_channel(target, options=[("grpc.use_local_subchannel_pool", 1)]) as channel:
        response = channel.unary_unary(method.path)(request.SerializeToString(), timeout=10, **settings)
    return method.response.FromString(response)


@pytest.fixture
def server() -> Iterator[ServerProcess]:
    with ServerProcess("bundled") as process:
        yield process


# --- exit codes and messages


def test_help_is_shown_and_is_no_failure() -> None:
    result = run("-h")
    assert result.returncode == 0
    assert "--listen-client-urls" in result.stdout


def test_a_taken_port_ends_the_second_server_with_a_clear_error(server: ServerProcess, tmp_path: Path) -> None:
    server.start()

    result = run(
        f"--data-dir={tmp_path}/d",
        f"--listen-client-urls={server.endpoint}",
        f"--advertise-client-urls={server.endpoint}",
    )

    assert result.returncode == 1
    address = server.endpoint.removeprefix("http://")
    assert f"listen tcp {address}: bind: address already in use" in result.stderr
    assert not (tmp_path / "d").exists(), "nothing may be created before the address is bound"
    assert server.running


# --- starting and stopping


def test_the_lines_that_tools_wait_for_come_in_order(server: ServerProcess) -> None:
    """Tools that were written for etcd wait for these messages, so they have etcd's wording and JSON fields."""
    server.start()
    assert server.stop() == -signal.SIGTERM

    lines = lines_of(server.log())
    for line in lines:
        assert list(line)[:4] == ["level", "ts", "caller", "msg"]

    messages = [line["msg"] for line in lines]
    wanted = [
        "starting an etcd server",
        "published local member to cluster through raft",
        "ready to serve client requests",
        "serving client traffic insecurely; this is strongly discouraged!",
        "received signal; shutting down",
        "closed etcd server",
    ]
    assert [message for message in messages if message in wanted] == wanted


def test_log_lines_go_where_they_are_sent(server: ServerProcess, tmp_path: Path) -> None:
    """Everything goes to the file, and nothing to stderr. The one warning is about serving clients without TLS."""
    server.start(flags=[f"--log-outputs={tmp_path}/log", "--log-level=warn"])
    server.stop()
    assert server.log() == ""
    assert [line["level"] for line in lines_of((tmp_path / "log").read_text())] == ["warn"], "expected one warning"


@pytest.mark.real_time("an idle watch must not use up the grace period for proposals")
def test_a_stop_ends_open_streams_with_unavailable_and_does_not_wait_for_them(server: ServerProcess) -> None:
    """A client keeps a watch open, and would never close it. The server must end the stream itself in order to stop."""
    server.start()
    create_watch = rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(key=b"k")).SerializeToString()
    done = threading.Event()

    def forever() -> Iterator[bytes]:
        yield create_watch
        done.wait()

    with grpc.insecure_channel(server.target) as channel:
        stream = channel.stream_stream(methods.WATCH.path)(forever())
        created = rpc_pb2.WatchResponse.FromString(next(stream))
        assert created.created

        started = time.monotonic()
        assert server.stop() == -signal.SIGTERM
        check_elapsed(started, limit=5.0, what="stopping")
        with pytest.raises(grpc.RpcError) as raised:
            next(stream)
        done.set()

    assert raised.value.code() is grpc.StatusCode.UNAVAILABLE
    assert raised.value.details() == "etcdserver: server stopped"


def test_a_stop_under_load_acknowledges_only_what_is_kept(server: ServerProcess) -> None:
    """Eight threads write until the server stops. Each gets UNAVAILABLE, and a restart finds every acknowledged key."""
    server.start()
    acknowledged: list[list[bytes]] = [[] for _ in range(8)]
    refused: list[grpc.RpcError] = []

    def write(worker: int) -> None:
        options = [("grpc.use_local_subchannel_pool", 1)]
        with grpc.insecure_channel(server.target, options=options) as channel:
            put = channel.unary_unary(methods.KV_PUT.path)
            for number in range(1_000_000):
                key = b"%d/%d" % (worker, number)
                try:
                    put(rpc_pb2.PutRequest(key=key).SerializeToString(), timeout=10)
                except grpc.RpcError as error:
                    refused.append(error)
                    return
                acknowledged[worker].append(key)

    threads = [threading.Thread(target=write, args=(worker,)) for worker in range(8)]
    for thread in threads:
        thread.start()
    until(lambda: all(len(keys) > 20 for keys in acknowledged), "some writes of each")

    assert server.stop() == -signal.SIGTERM
    for thread in threads:
        thread.join(SECONDS)
    assert {error.code() for error in refused} == {grpc.StatusCode.UNAVAILABLE}

    server.start()

    # This range means all keys.
    found = call(server.target, methods.KV_RANGE, rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0", keys_only=True))
    kept = {kv.key for kv in found.kvs}
    assert {key for keys in acknowledged for key in keys} <= kept


HANGS_WHILE_STOPPING = """
import asyncio, runpy
from coord.server.server import Server
Server.stop = lambda *_: asyncio.sleep(1000)
runpy.run_module("coord.server", run_name="__main__")
"""


def test_a_second_signal_ends_a_stop_that_hangs(server: ServerProcess) -> None:
    server.argv = [sys.executable, "-c", HANGS_WHILE_STOPPING]
    server.start()
    server.signal(signal.SIGINT)
    until(lambda: "shutting down" in server.log(), "the first signal is handled")

    server.signal(signal.SIGTERM)

    assert server.process is not None
    assert server.process.wait(SECONDS) == -signal.SIGTERM


def test_two_signals_together_end_the_process_with_the_status_of_one(server: ServerProcess) -> None:
    server.start()

    # While the process is paused, both signals become pending together.
    server.pause()
    server.signal(signal.SIGTERM)
    server.signal(signal.SIGINT)
    server.resume()

    assert server.process is not None
    assert server.process.wait(SECONDS) in (-signal.SIGTERM, -signal.SIGINT)


def test_the_starter_is_notified_when_clients_are_served(tmp_path: Path) -> None:
    """With --ready-fd, the server writes to a pipe of its parent. A request right after that must succeed."""
    port = Port()
    url = f"http://127.0.0.1:{port.number}"
    read, write = os.pipe()
    argv = ["--data-dir", str(tmp_path / "d"), "--listen-client-urls", url, "--advertise-client-urls", url]

    with subprocess.Popen(
        [sys.executable, "-m", "coord.server", *argv, f"--ready-fd={write}"],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        pass_fds=(write,),
        stderr=subprocess.DEVNULL,
    ) as process:
        os.close(write)
        assert os.read(read, 100) == b"ready\n"
        assert call(url.removeprefix("http://"), methods.STATUS, rpc_pb2.StatusRequest()).leader
        assert os.read(read, 100) == b"", "the descriptor must be closed after the notification"
        process.terminate()

    os.close(read)
    port.close()


@pytest.mark.parametrize("kind", ["file", "abstract"])
def test_systemd_is_notified_of_readiness_and_stop(tmp_path: Path, kind: str) -> None:
    """The test plays systemd by listening on NOTIFY_SOCKET. A name that starts with "@" is an abstract socket."""
    name = f"{tmp_path}/notify"
    variables = {"NOTIFY_SOCKET": name if kind == "file" else f"@{name}"}
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd, ServerProcess("bundled", env=variables) as server:
        systemd.bind(name if kind == "file" else f"\0{name}")
        systemd.settimeout(SECONDS)

        server.start(wait=False)
        assert systemd.recv(100) == b"READY=1"
        assert call(server.target, methods.STATUS, rpc_pb2.StatusRequest()).leader

        assert server.stop() == -signal.SIGTERM
        assert systemd.recv(100) == b"STOPPING=1"


def test_a_server_started_by_a_service_does_not_notify_systemd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An application that runs under systemd starts and stops server processes of its own, in two ways.

    If they inherited NOTIFY_SOCKET, systemd would take their messages for the application's.
    """
    monkeypatch.setenv("NOTIFY_SOCKET", f"{tmp_path}/notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"{tmp_path}/notify")

        with LocalCluster(tmp_path / "cluster", size=1):
            pass
        local = LocalServer(tmp_path / "local")
        local.ensure(SECONDS)
        stopped = local.stop()
        assert stopped

        # No message has arrived.
        with pytest.raises(BlockingIOError):
            systemd.recv(100, socket.MSG_DONTWAIT)


# --- addresses


def test_a_socket_that_a_killed_server_left_is_taken_over(tmp_path: Path) -> None:
    """SIGKILL leaves the file of a Unix socket behind, which must not prevent the next start."""
    path = tmp_path / "s"
    with ServerProcess("bundled", client_url=f"unix://{path}") as server:
        server.start()
        server.kill()
        assert path.exists()

        server.start()
        assert call(f"unix:{path}", methods.STATUS, rpc_pb2.StatusRequest()).leader


def test_a_socket_in_use_is_not_taken_over(tmp_path: Path) -> None:
    """A second server is given the Unix socket of a running one. It fails, and the first is still reachable there."""
    path = tmp_path / "s"
    with ServerProcess("bundled", client_url=f"unix://{path}") as first:
        first.start()

        url = f"unix://{path}"
        result = run(f"--data-dir={tmp_path}/d", f"--listen-client-urls={url}", f"--advertise-client-urls={url}")
        assert result.returncode == 1
        assert f"listen unix {path}: bind: address already in use" in result.stderr
        assert call(f"unix:{path}", methods.STATUS, rpc_pb2.StatusRequest()).leader


def test_several_addresses_are_served(tmp_path: Path) -> None:
    with ServerProcess("bundled") as server:
        both = f"{server.endpoint},unix://{tmp_path}/s"
        server.start(flags=[f"--listen-client-urls={both}"])
        for target in (server.target, f"unix:{tmp_path}/s"):
            assert call(target, methods.STATUS, rpc_pb2.StatusRequest()).leader
        until(lambda: server.log().count("serving client traffic insecurely") == 2, "both addresses are logged")


def test_the_same_address_twice_is_one_address(server: ServerProcess) -> None:
    """The server starts instead of failing on its own port, and logs one listener."""
    server.start(flags=[f"--listen-client-urls={server.endpoint},{server.endpoint}"])
    assert server.log().count("serving client traffic insecurely") == 1


def test_a_local_cluster_ignores_the_current_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "coord.py").write_text("raise SystemExit('the wrong coord')")
    monkeypatch.chdir(tmp_path)

    with LocalCluster(tmp_path / "cluster", size=1) as cluster:
        assert cluster.members[0].running


# --- stopping when idle


def test_a_connection_or_a_lease_prevents_the_idle_stop(server: ServerProcess) -> None:
    """The server should exit after 0.3 s of idleness. Each sleep is five times as long."""
    server.start(flags=["--idle-stop=0.3"])

    with socket.create_connection(("127.0.0.1", server.ports[0].number)):
        time.sleep(1.5)
        assert server.running, "the server stopped although a client is connected"
        call(server.target, methods.LEASE_GRANT, rpc_pb2.LeaseGrantRequest(TTL=4))

    time.sleep(1.5)
    assert server.running, "the server stopped although it has a lease"

    # Once the lease has expired too, the server exits by itself.
    assert server.process is not None
    assert server.process.wait(SECONDS) == 0


# --- a failed start


def test_a_failed_start_leaves_a_log_that_says_why(tmp_path: Path) -> None:
    """The data directory is a regular file, so the server cannot use it."""
    (tmp_path / "file").write_text("no directory")
    with ServerProcess("bundled", data_dir=tmp_path / "file") as server:
        with pytest.raises(ServerFailed):
            server.start()

        assert server.process is not None
        assert server.process.returncode == 1
        assert "failed to start etcd" in server.log()
