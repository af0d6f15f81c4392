"""Large requests and responses: their limits, and that they neither multiply in memory nor hold up other work.

`server` runs in this process. `call` passes a request to its handlers without a transport, and `http` sends one to its
client port.
"""

import asyncio
import json
import tracemalloc
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing
from typing import Any
from unittest.mock import patch
from urllib.parse import urlencode

import h11
import pytest

import coord
from coord._core.ops import Put
from coord._wire import methods, statuses
from coord._wire import rpc_pb2 as pb
from coord._wire.methods import Method
from coord._wire.mvcc_pb2 import KeyValue
from coord._wire.statuses import Refused
from coord.errors import RequestTooLarge
from coord.server.api.v2.keys import _decode_form
from coord.server.config.server_config import ServerConfig
from coord.server.runtime.pending import Pending
from coord.server.server import Server
from coord.server.transport import json_gateway
from tests.server.api.harness import enable_users
from tests.server.transport.fakes import FakeCall
from tests.support.plain_http import fetch
from tests.support.servers import Port

pytestmark = pytest.mark.asyncio_timeout(60)

MIB = 1 << 20


@pytest.fixture
async def server() -> AsyncIterator[Server]:
    server = Server(ServerConfig(listen_client_urls=["http://127.0.0.1:0"]), memory=True)
    try:
        await server.start()
        yield server
    finally:
        await server.stop()
    assert server.failure is None


async def call(server: Server, method: Method, request: Any) -> Any:
    table = server._table
    caller = FakeCall(("token", "root")) if server.member.state.auth.enabled else FakeCall()
    reply = table.unary(table.routes[method.path])(caller, request.SerializeToString())
    return await reply if isinstance(reply, Pending) else reply


async def fill(server: Server, count: int, size: int) -> list[bytes]:
    """Store this many values, and return their keys."""
    keys = [b"k%03d" % number for number in range(count)]
    for key in keys:
        await call(server, methods.KV_PUT, pb.PutRequest(key=key, value=b"v" * size))
    return keys


async def http(server: Server, path: str, body: str) -> tuple[int, str]:
    return await asyncio.to_thread(fetch, server.urls[0].removeprefix("http://"), path, body)


@pytest.mark.parametrize("options", [{}, {"limit": 11}, {"sort_order": "DESCEND"}], ids=str)
async def test_a_large_range_is_converted_to_json_in_pieces(server: Server, options: dict[str, Any]) -> None:
    await fill(server, count=12, size=MIB // 2)
    request = json.dumps({"key": "AA==", "range_end": "AA==", **options})
    with patch.object(json_gateway, "_WHOLE_RANGE_BYTES", 100 * MIB):
        whole = await http(server, "/v3/kv/range", request)

    with patch.object(json_gateway, "to_json", wraps=json_gateway.to_json) as conversions:
        in_pieces = await http(server, "/v3/kv/range", request)

    assert in_pieces == whole
    assert len(json.loads(whole[1])["kvs"]) == options.get("limit", 12)
    assert max(len(conversion.args[1]) for conversion in conversions.call_args_list) < 3 * MIB


@pytest.mark.parametrize("offset", range(3))
def test_a_v2_form_needs_memory_in_proportion_to_its_size(offset: int) -> None:
    """The offsets make the slices in which it is decoded end at each position of an escape."""
    value = "x" * offset + "€" * 100_000 + " +%"
    form = urlencode([("value", value), ("value", "repeated"), ("dir", "")])

    tracemalloc.start()
    try:
        fields = _decode_form(form)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert fields == {"value": value, "dir": ""}
    assert peak < 15 * len(form)


def nested(*widths: int, last: int = 0) -> pb.TxnRequest:
    """Return a tree of empty transactions with this many on each level, and `last` more in the top one's `failure`."""
    request = pb.TxnRequest()
    for width in reversed(widths):
        request = pb.TxnRequest(success=[pb.RequestOp(request_txn=request)] * width)
    request.failure.extend([pb.RequestOp(request_txn={})] * last)
    return request


async def test_a_transaction_is_limited_on_all_levels_together(server: Server) -> None:
    """32 + 32 * 31 + 32 * 31 * 32 is 32,768. Larger ones are refused before they are validated."""
    assert (await call(server, methods.KV_TXN, nested(32, 31, 32))).succeeded

    for request in (nested(32, 31, 32, last=1), nested(42, 40, 20, 10), nested(327_680)):
        with patch("coord.server.api.kv.check_txn") as validation, pytest.raises(Refused) as refused:
            await call(server, methods.KV_TXN, request)
        assert refused.value.status == statuses.TOO_MANY_OPS
        validation.assert_not_called()


async def test_large_transactions_that_arrive_together_let_other_work_in_between(server: Server) -> None:
    order = []

    def validate(*_: object) -> list[bytes]:
        order.append("transaction")
        asyncio.get_running_loop().call_soon(order.append, "other")
        return []

    with patch("coord.server.api.kv.check_txn", validate):
        await asyncio.gather(*(call(server, methods.KV_TXN, nested(40, 40)) for _ in range(3)))

    assert order == ["transaction", "other"] * 3


def keeping(keys: list[bytes]) -> pb.TxnRequest:
    """Return a transaction that keeps these values, on its second level and in both branches."""
    puts = [{"request_put": {"key": key, "ignore_value": True}} for key in keys]
    return pb.TxnRequest(success=[{"request_txn": {"success": puts, "failure": puts}}])


@pytest.mark.parametrize("authentication", [False, True])
async def test_a_write_that_keeps_values_has_an_entry_of_their_size(server: Server, authentication: bool) -> None:
    """Backpressure counts the bytes of entries. None is padded beyond the limit of a request."""
    keys = await fill(server, count=3, size=MIB)
    replica = server.member.replica
    if authentication:
        await enable_users(server.member)
        server.member.state.auth.logins.add("root", "root")

    with patch.object(replica, "_enqueue", wraps=replica._enqueue) as entries:
        await call(server, methods.KV_PUT, pb.PutRequest(key=keys[0], ignore_value=True))
        await call(server, methods.KV_TXN, keeping(keys[:1]))
        await call(server, methods.KV_TXN, keeping(keys))

    assert [round(len(entry.args[2]) / MIB, 2) for entry in entries.call_args_list] == [1, 1, 1.5]
    stored = KeyValue.FromString(server.member.state.store.get(keys[0]))
    assert (stored.version, len(stored.value)) == (4, MIB)


async def test_a_large_request_is_not_padded_beyond_the_limit(server: Server) -> None:
    """With a high limit, the other members would reject an entry of twice that size."""
    request = keeping(await fill(server, count=1, size=MIB))
    request.success.add(request_put={"key": b"new", "value": bytes(MIB)})
    replica = server.member.replica

    with patch.object(replica, "_enqueue", wraps=replica._enqueue) as entries:
        await call(server, methods.KV_TXN, request)

    assert [round(len(entry.args[2]) / MIB, 2) for entry in entries.call_args_list] == [1.5]


async def test_a_transaction_may_keep_16_mib(server: Server) -> None:
    keys = await fill(server, count=17, size=MIB - 100)
    assert (await call(server, methods.KV_TXN, keeping(keys[:16]))).succeeded

    async with coord.aio.connect(server.urls[0], timeout=30) as client:
        with pytest.raises(RequestTooLarge, match="keeps with ignore_value"):
            await client.txn().then(*(Put(key, ignore_value=True) for key in keys)).commit()


async def test_requests_to_the_metrics_port_that_arrive_together_let_other_work_in_between() -> None:
    order = []

    def parse(connection: h11.Connection, real: Any = h11.Connection.next_event) -> Any:
        event = real(connection)
        if isinstance(event, h11.Request):
            order.append("request")
            asyncio.get_running_loop().call_soon(order.append, "other")
        return event

    async with AsyncExitStack() as stack:
        port = stack.enter_context(closing(Port())).number
        config = ServerConfig(
            listen_client_urls=["http://127.0.0.1:0"], listen_metrics_urls=[f"http://127.0.0.1:{port}"]
        )
        server = Server(config, memory=True)
        stack.push_async_callback(server.stop)
        await server.start()

        connections = [await asyncio.open_connection("127.0.0.1", port) for _ in range(5)]
        stack.enter_context(patch.object(h11.Connection, "next_event", parse))
        for _, writer in connections:
            stack.callback(writer.close)
            writer.write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
        for reader, _ in connections:
            assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"

    assert order == ["request", "other"] * 5
