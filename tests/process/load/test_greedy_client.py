"""A client that asks for the whole store again and again, and reads no response."""

import re
import socket
from pathlib import Path

import pytest
from h2.connection import H2Connection
from h2.events import DataReceived

import coord
from coord.ops import put
from coord.wire import methods, rpc_pb2
from tests.servers import ServerProcess, running

pytestmark = [pytest.mark.process, pytest.mark.slow]

HEADERS = {":method": "POST", ":scheme": "http", ":authority": "a", ":path": methods.KV_RANGE.path}
MEGABYTES, REQUESTS = 10, 100


def peak_megabytes(server: ServerProcess) -> int:
    return int(re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{server.pid}/status").read_text())[0]) // 1000


def test_unread_ranges_do_not_fill_the_memory() -> None:
    request, http = rpc_pb2.RangeRequest(key=b"k", range_end=b"l").SerializeToString(), H2Connection()
    http.initiate_connection()
    streams = range(1, 2 * REQUESTS, 2)
    for stream in streams:
        http.send_headers(stream, [*HEADERS.items(), ("content-type", "application/grpc")])
        http.send_data(stream, len(request).to_bytes(5) + request, end_stream=True)
    with running("bundled") as server, coord.connect(server.endpoint, timeout=60) as client:
        for part in range(10 * MEGABYTES):
            client.txn().then(*(put(f"k/{part}/{each}", "x" * 1000) for each in range(100))).commit()
        before = peak_megabytes(server)
        with socket.create_connection(("127.0.0.1", server.ports[0].number), 60) as greedy:
            greedy.sendall(http.data_to_send())
            for _ in range(30):  # each gives the greedy client time for one of its own
                assert client.call(methods.KV_RANGE, rpc_pb2.RangeRequest.FromString(request)).count == 1000 * MEGABYTES
            assert peak_megabytes(server) - before < 15 * MEGABYTES

            # The last request waits. It gets its response when the client gives up the others.
            for stream in streams[:-1]:
                http.reset_stream(stream)
            http.increment_flow_control_window(1 << 20)
            greedy.sendall(http.data_to_send())
            received = iter(lambda: greedy.recv(1 << 16), b"")
            assert any(isinstance(event, DataReceived) for data in received for event in http.receive_data(data))
