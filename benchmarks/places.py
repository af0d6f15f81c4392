"""The servers under comparison. Each runs in a separate process with a temporary data directory."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import grpc

from coord._wire import rpc_pb2
from tests.support import servers

ETCD = "etcd34"
BUNDLED = "bundled"
KEY = b"/bench/key/0000000000001"
VALUE = b"v" * 256

PUT = "/etcdserverpb.KV/Put"
GET = "/etcdserverpb.KV/Range"
WATCH = "/etcdserverpb.Watch/Watch"


@contextmanager
def echo(*, durable: bool = False) -> Iterator[int]:
    """Run `benchmarks.echo_server` and yield its port. If `durable`, it syncs requests to disk."""
    with tempfile.NamedTemporaryFile() as file:
        arguments = [file.name] if durable else []
        process = subprocess.Popen(
            [sys.executable, "-m", "benchmarks.echo_server", *arguments],
            stdout=subprocess.PIPE,
            text=True,
            cwd=servers.ROOT,
        )
        try:
            assert process.stdout is not None
            yield int(process.stdout.readline())
        finally:
            process.terminate()
            process.wait()


@contextmanager
def pair() -> Iterator[dict[str, servers.ServerProcess]]:
    """The bundled server and etcd 3.4, by kind.

    Raises:
        ServerMissing: If etcd 3.4 is not installed.
    """
    with servers.running(BUNDLED) as bundled, servers.running(ETCD) as etcd:
        yield {BUNDLED: bundled, ETCD: etcd}


def number(server: servers.ServerProcess) -> int:
    """Return the client port."""
    return server.ports[0].number


def put_request() -> rpc_pb2.PutRequest:
    return rpc_pb2.PutRequest(key=KEY, value=VALUE)


def get_request() -> rpc_pb2.RangeRequest:
    return rpc_pb2.RangeRequest(key=KEY)


def channel(target: str) -> Any:
    """Open a channel with a dedicated connection."""
    return grpc.insecure_channel(target, options=[("grpc.use_local_subchannel_pool", 1)])
