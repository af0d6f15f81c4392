"""Channels to a service that is large enough to be divided into groups.

A `Fleet` starts and registers instances of "orders", each of which responds with its ID. The `call` fixture starts 40,
and runs a test with both kinds of channel. It returns the ID of the instance that responded.
"""

import itertools
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest
from anyio.from_thread import start_blocking_portal

import coord
from coord.integrations._grpc_groups import Group, divide
from coord.integrations.grpc import async_channel, channel
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.slow  # they start many servers

FIND = "/shop/Find"

type Call = Callable[[], str]


class Fleet:
    """The servers and the registrations by ID, and the connections on which they have received calls."""

    def __init__(self, client: coord.Client, threads: ThreadPoolExecutor) -> None:
        self._client = client
        self._threads = threads
        self.servers: dict[str, Any] = {}
        self.registrations: dict[str, coord.Registration] = {}
        self.connections: set[tuple[str, str]] = set()

    def start(self, count: int) -> None:
        for _ in range(count):
            self._start(str(len(self.servers)))

    def _start(self, name: str) -> None:
        def respond(_request: bytes, context: Any) -> bytes:
            self.connections.add((name, context.peer()))
            return name.encode()

        methods = {"Find": grpc.unary_unary_rpc_method_handler(respond)}
        handlers = [grpc.method_handlers_generic_handler("shop", methods)]
        server = grpc.server(self._threads, handlers, options=[("grpc.so_reuseport", 0)])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()

        self.servers[name] = server
        self.registrations[name] = self._client.register("orders", f"127.0.0.1:{port}", id=name, ttl=120).open()

    def call_until_even(self, call: Call) -> None:
        """Make rounds of calls until one reaches each registered instance exactly once."""
        once_each = Counter(self.registrations.keys())
        until(lambda: Counter(call() for _ in once_each) == once_each, "the calls are spread evenly")


@pytest.fixture
def fleet(coord_client: coord.Client) -> Iterator[Fleet]:
    with ThreadPoolExecutor(2) as threads:
        fleet = Fleet(coord_client, threads)
        yield fleet
        for server in fleet.servers.values():
            server.stop(grace=0).wait()


@pytest.fixture(params=["blocking", "asyncio"])
def call(request: pytest.FixtureRequest, fleet: Fleet) -> Iterator[Call]:
    @asynccontextmanager
    async def connect() -> AsyncIterator[Any]:
        async with coord.aio.default_client(), async_channel("orders") as orders:
            yield orders

    async def async_call(orders: Any) -> str:
        return (await orders.unary_unary(FIND)(b"", timeout=PATIENCE)).decode()

    fleet.start(40)
    if request.param == "blocking":
        with channel("orders") as orders:
            yield lambda: orders.unary_unary(FIND)(b"", timeout=PATIENCE).decode()
    else:
        with start_blocking_portal() as portal, portal.wrap_async_context_manager(connect()) as orders:
            yield lambda: portal.call(async_call, orders)


def test_a_rolling_restart_keeps_most_connections(
    coord_client: coord.Client, fleet: Fleet, call: Call, caplog: pytest.LogCaptureFixture
) -> None:
    """Three of 40 instances are replaced beside a mistaken one. A single gRPC channel would open 243 connections."""
    coord_client.register("orders", "app:secret@127.0.0.1:None", id="mistaken", ttl=120).open()
    fleet.call_until_even(call)
    before = len(fleet.connections)

    for old in ("0", "1", "2"):
        fleet.start(1)
        fleet.call_until_even(call)

        fleet.registrations.pop(old).close()
        fleet.call_until_even(call)
        fleet.call_until_even(call)  # one round can miss the old instance although the channel still has it
        fleet.servers[old].stop(grace=0).wait()

    assert len(fleet.connections) - before <= 80
    warnings = [record.getMessage() for record in caplog.records if record.name == "coord.grpc"]
    assert warnings == ["skipping instance mistaken of 'orders': its address does not resolve"]


def test_calls_avoid_groups_without_a_connection(fleet: Fleet, call: Call) -> None:
    """All instances but one crash, and stay registered. A whole round of calls includes the turns of every group."""

    def round_succeeds() -> bool:
        try:
            return all(call() == survivor for _ in fleet.registrations)
        except grpc.RpcError:  # gRPC has not noticed every crash yet
            return False

    fleet.call_until_even(call)
    survivor, *others = fleet.servers
    for name in others:
        fleet.servers[name].stop(grace=0).wait()

    until(round_succeeds, "the survivor gets all calls")


def test_an_overlong_address_is_not_resolved(coord_client: coord.Client) -> None:
    """Encoding a huge hostname would block all calls for a minute. This address would resolve, but for its length."""
    coord_client.register("orders", "@" * 1000 + "127.0.0.1:1").open()

    with channel("orders") as orders, pytest.raises(coord.NoInstances):
        orders.unary_unary(FIND)(b"", timeout=PATIENCE)


def addresses(ports: Iterable[int]) -> set[tuple[str, int]]:
    return {("127.0.0.1", port) for port in ports}


def test_instances_that_join_together_are_spread_over_the_groups() -> None:
    """gRPC retries only within a group, so a bad release must be a minority in each."""
    old = addresses(range(30))
    release = addresses(range(30, 40))

    groups = divide(old | release, previous=divide(old, previous=[]))

    assert sorted(len(group & release) for group in groups) == [3, 3, 4]


def test_groups_stay_valid_while_a_service_grows_and_shrinks() -> None:
    rng = random.Random(1)
    new_ports = itertools.count()
    current: set[tuple[str, int]] = set()
    groups: list[Group] = []

    for size in [*range(1, 120), *range(120, 0, -1)]:
        kept = rng.sample(sorted(current), size - 1)
        current = {*kept, *addresses([next(new_ports)])}
        groups = divide(current, groups)

        assert sorted(itertools.chain(*groups)) == sorted(current)
        if size < 20:
            assert len(groups) == 1
        else:
            assert all(5 <= len(group) < 20 for group in groups)
