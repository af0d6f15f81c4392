"""Clients that flood one connection and read no response. Without limits, each flood takes 500 MB or more.

`filled_server` yields a server with 11 MB of data, a normal client, and the raw socket of the greedy one. `EVERYTHING`
reads 10 MB of that data. Each entry of `FLOODS` is a number of identical calls.
"""

import re
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from h2.connection import H2Connection
from h2.events import DataReceived
from hpack import Encoder

import coord
from coord._wire import frames, methods, rpc_pb2
from coord._wire.methods import Method
from coord.ops import put
from tests.support.raw_calls import raw_call
from tests.support.servers import ServerProcess, running_cluster

pytestmark = [pytest.mark.process, pytest.mark.slow]

KEYS = 10_000
EVERYTHING = rpc_pb2.RangeRequest(key=b"k", range_end=b"l")
LARGE = rpc_pb2.RangeRequest(key=b"large")
LARGE_IN_TXN = rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_range=LARGE)])


def headers(method: Method) -> list[tuple[str, str]]:
    pseudo = {":method": "POST", ":scheme": "http", ":authority": "a", ":path": method.path}
    return [*pseudo.items(), ("content-type", "application/grpc")]


def message(request: Any) -> bytes:
    """Serialize a request with gRPC's five-byte prefix."""
    raw: bytes = request.SerializeToString()
    return len(raw).to_bytes(5) + raw


def watch(**fields: Any) -> bytes:
    """Return the gRPC message that creates a watch."""
    return message(rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(**fields)))


class Flood(NamedTuple):
    """Many calls with the same body."""

    method: Method
    calls: int
    body: bytes
    complete: bool = True
    members: int = 1

    def send(self, connection: socket.socket) -> None:
        """Send all calls, ignoring the server's advertised limits."""
        encoder = Encoder()
        size = frames.PAYLOAD_MAX
        with connection.makefile("wb", buffering=1 << 20) as out:
            out.write(frames.PREFACE + frames.frame(frames.SETTINGS, 0, 0))
            for stream in range(1, 2 * self.calls, 2):
                block = encoder.encode(headers(self.method))
                out.write(frames.frame(frames.HEADERS, frames.END_HEADERS, stream, block))
                for at in range(0, len(self.body), size):
                    out.write(frames.frame(frames.DATA, 0, stream, self.body[at : at + size]))
                if self.complete:
                    out.write(frames.frame(frames.DATA, frames.END_STREAM, stream))


FLOODS = {
    "ranges": Flood(methods.KV_RANGE, 100, message(EVERYTHING)),
    "reads behind one barrier": Flood(methods.KV_RANGE, 2000, message(LARGE), members=2),
    "range streams": Flood(methods.KV_RANGE_STREAM, 1000, message(LARGE)),
    "transactions behind one barrier": Flood(methods.KV_TXN, 2000, message(LARGE_IN_TXN), members=2),
    "snapshots": Flood(methods.SNAPSHOT, 300, message(rpc_pb2.SnapshotRequest())),
    "idle streams": Flood(methods.WATCH, 100_000, b"", complete=False),
    "watches of the history": Flood(methods.WATCH, 1000, watch(key=b"k", range_end=b"l", start_revision=1)),
    "watchers": Flood(methods.WATCH, 500, watch(key=b"x" * 1_000_000)),
    "incomplete calls": Flood(methods.KV_PUT, 500, watch(key=b"x" * 1_000_000)[:-1], complete=False),
    "incomplete streams": Flood(methods.WATCH, 500, watch(key=b"x" * 1_000_000)[:-1], complete=False),
}


@contextmanager
def filled_server(members: int = 1) -> Iterator[tuple[ServerProcess, coord.Client, socket.socket]]:
    """A server with 11 MB of data, a well-behaved client, and a greedy client's connection."""
    with running_cluster("bundled", members) as (server, *_), coord.connect(server.endpoint, timeout=60) as client:
        client.put("large", "x" * 1_400_000)
        for part in range(KEYS // 100):
            client.txn().then(*(put(f"k/{part}/{number}", "x" * 1000) for number in range(100))).commit()
        with socket.create_connection(("127.0.0.1", server.ports[0].number), timeout=60) as greedy:
            yield server, client, greedy


def peak_megabytes(server: ServerProcess) -> int:
    return int(re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{server.pid}/status").read_text())[0]) // 1000


@pytest.mark.parametrize("name", FLOODS)
def test_memory_stays_bounded_and_other_clients_are_served(name: str) -> None:
    """During the flood, the normal client reads and watches, and the server's peak memory grows by less than 400 MB."""
    with filled_server(FLOODS[name].members) as (server, client, greedy):
        before = peak_megabytes(server)

        FLOODS[name].send(greedy)
        for _ in range(40):  # the flood gets as much of the server's time as these reads
            assert raw_call(client, methods.KV_RANGE, EVERYTHING).count == KEYS
        with client.watch("other") as other:
            client.put("other")
            assert other.next(timeout=60).events

        grown = peak_megabytes(server) - before
        print(f"{name}: {grown} MB")
        assert grown < 400


def test_a_waiting_read_is_answered_when_its_client_gives_up_the_others() -> None:
    """The client reads no response, so the server holds back its later reads to limit memory.

    Cancelling the earlier ones must free that memory, or the last read would wait forever.
    """
    http = H2Connection()

    # Ten large reads on one connection, of which all but the last are given up.
    streams = range(1, 20, 2)  # a client's streams have odd numbers
    http.initiate_connection()
    for stream in streams:
        http.send_headers(stream, headers(methods.KV_RANGE))
        http.send_data(stream, message(EVERYTHING), end_stream=True)

    with filled_server() as (_, client, greedy):
        greedy.sendall(http.data_to_send())

        # Let the server work on them.
        for _ in range(5):
            raw_call(client, methods.KV_RANGE, EVERYTHING)

        for stream in streams[:-1]:
            http.reset_stream(stream)
        http.increment_flow_control_window(1 << 20)
        greedy.sendall(http.data_to_send())

        # Only the last read is left, so any data is its response.
        received = iter(lambda: greedy.recv(1 << 16), b"")
        assert any(isinstance(event, DataReceived) for data in received for event in http.receive_data(data))
