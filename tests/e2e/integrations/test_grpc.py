"""gRPC with three servers.

`shop` runs three processes that are registered as "orders". Their method Find returns the process ID, and Fence returns
the fencing token that came with the call. The four tests that all clients share are in shop.py.
"""

from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from google.protobuf.empty_pb2 import Empty
from google.protobuf.wrappers_pb2 import Int64Value

import coord
from coord.integrations.grpc import FenceInterceptor, async_channel, channel, fence_metadata
from tests.e2e.integrations.shop import SITUATIONS, Call, Shop

SERVER = """
import os, signal, sys, time
from concurrent.futures import ThreadPoolExecutor
import grpc
from google.protobuf.empty_pb2 import Empty
from google.protobuf.wrappers_pb2 import Int64Value
import coord
from coord.integrations.grpc import add_health, fence_of

dying = []
signal.signal(signal.SIGUSR1, lambda *_: dying.append(True))

def answer(request, context):
    time.sleep(0.05)
    if dying:
        os.kill(os.getpid(), signal.SIGKILL)
    return Int64Value(value=os.getpid())

def fence(request, context):
    return Int64Value(value=fence_of(context))

def method(function):
    return grpc.unary_unary_rpc_method_handler(function, Empty.FromString, Int64Value.SerializeToString)

server = grpc.server(ThreadPoolExecutor(20))
methods = {"Find": method(answer), "Pay": method(answer), "Fence": method(fence)}
server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("shop.Orders", methods)])
add_health(server)
server.add_insecure_port(f"127.0.0.1:{sys.argv[1]}")
server.start()
signal.signal(signal.SIGTERM, lambda *_: server.stop(grace=10))
with coord.serving("orders"):
    server.wait_for_termination()
"""


class OrdersStub:
    """A stub like those that protoc generates."""

    def __init__(self, channel: Any) -> None:
        def method(path: str) -> Any:
            return channel.unary_unary(
                path,
                request_serializer=Empty.SerializeToString,
                response_deserializer=Int64Value.FromString,
                _registered_method=True,
            )

        self.Find = method("/shop.Orders/Find")
        self.Pay = method("/shop.Orders/Pay")


@pytest.fixture(scope="module")
def shop() -> Iterator[Shop]:
    with Shop(SERVER) as shop:
        yield shop


@pytest.fixture
def call(shop: Shop) -> Iterator[Call]:
    with coord.use_as_default(shop.client), channel("orders", idempotent=["shop.Orders/Find"]) as orders:
        stub = OrdersStub(orders)
        methods = {"GET": stub.Find, "POST": stub.Pay}
        yield lambda method: int(methods[method](Empty()).value)


async def test_asyncio(shop: Shop) -> None:
    """Ten calls through an asyncio channel reach all three servers."""
    async with coord.aio.connect(shop.server.endpoint) as client:
        with coord.aio.use_as_default(client):
            async with async_channel("orders") as orders:
                stub = OrdersStub(orders)
                pids = {(await stub.Find(Empty())).value for _ in range(10)}

    assert pids == shop.pids


def test_health_and_fencing(shop: Shop) -> None:
    """The servers answer gRPC's health check, and get a fencing token through metadata or through an interceptor."""
    with coord.use_as_default(shop.client), channel("orders") as orders, shop.client.lock("stock") as held:
        check = orders.unary_unary("/grpc.health.v1.Health/Check")
        assert check(b"") == b"\x08\x01"  # a HealthCheckResponse with the status SERVING

        fence = orders.unary_unary("/shop.Orders/Fence", response_deserializer=Int64Value.FromString)
        assert fence(b"", metadata=fence_metadata(held)).value == held.fence

        intercept: Any = grpc.intercept_channel  # its stubs accept only gRPC's own class
        fenced = intercept(orders, FenceInterceptor(held))
        fence = fenced.unary_unary("/shop.Orders/Fence", response_deserializer=Int64Value.FromString)
        assert fence(b"", metadata=[("shop", "1")]).value == held.fence
        assert fence(b"", metadata=fence_metadata(held)).value == held.fence

        with shop.client.lock("prices") as other, pytest.raises(grpc.RpcError, match="tokens of several locks"):
            fence(b"", metadata=fence_metadata(other))


test_works, test_server_restarted, test_clean_shutdown, test_holder_killed = SITUATIONS
