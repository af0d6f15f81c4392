"""Channels to a server in the same process. tests/e2e/integrations/test_grpc.py kills real servers.

`channel("orders")` sends each call to a registered instance of that service. `serving(ready=...)` starts a server and
yields its address. It offers the health check `CHECK`, which calls `ready` and responds with the bytes
`SERVING`, or `NOT_SERVING` if that returns False. `status_of` makes a call, and returns its response or its error's
code.
"""

import asyncio
import json
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import grpc
import pytest

import coord
from coord.integrations.grpc import add_health, async_channel, channel
from tests.integrations.ipv6 import has_ipv6
from tests.support.authority import Authority
from tests.support.waiting import PATIENCE, in_thread, until

CHECK = "/grpc.health.v1.Health/Check"
NOT_LISTENING = "127.0.0.1:1"
DEADLINE_EXCEEDED = grpc.StatusCode.DEADLINE_EXCEEDED
SERVING = b"\x08\x01"
NOT_SERVING = b"\x08\x02"


@contextmanager
def serving(credentials: Any = None, host: str = "127.0.0.1", services: Any = (), **options: Any) -> Iterator[str]:
    """The address of a server that responds to health checks."""
    server = grpc.server(ThreadPoolExecutor(4), services)
    add_health(server, **options)
    if credentials is None:
        port = server.add_insecure_port(f"{host}:0")
    else:
        port = server.add_secure_port(f"{host}:0", credentials)
    server.start()
    yield f"{host}:{port}"
    server.stop(grace=0).wait()


def finding(find):
    """The `services` of a server whose method "/Orders/Find" calls `find`."""
    return [grpc.method_handlers_generic_handler("Orders", {"Find": grpc.unary_unary_rpc_method_handler(find)})]


def test_calls_in_progress_end_when_the_instances_change(coord_client: coord.Client) -> None:
    """A call is blocked in the old instance when a new one replaces it.

    That call must complete, and not be cancelled.
    """
    called = threading.Event()
    may_respond = threading.Event()

    def ready() -> bool:
        """Block the first call until the test lets it respond."""
        first = not called.is_set()
        called.set()
        return not first or may_respond.wait(PATIENCE)

    with serving(ready=ready) as old, serving(ready=lambda: False) as new:
        registration = coord_client.register("orders", old).open()
        with channel("orders") as orders:
            check = orders.unary_unary(CHECK)
            slow = check.future(b"")
            assert called.wait(PATIENCE)

            coord_client.register("orders", new).open()
            registration.close()
            until(lambda: check(b"") == NOT_SERVING, "the new instance gets the calls")

            may_respond.set()
            assert slow.result(PATIENCE) == SERVING


def status_of(call: Any, **options: Any) -> Any:
    """Return the response of a call, or the code of its error."""
    try:
        return call(b"", **options)
    except grpc.RpcError as error:
        return error.code()


def test_every_kind_of_address_gets_calls_despite_a_proxy(
    coord_client: coord.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Instances are registered by IPv4 address, host name and, if possible, IPv6 address, and one with an invalid port.
    The environment names a proxy that does not exist, so calls only arrive if the channel ignores it.
    """
    monkeypatch.setenv("http_proxy", f"http://{NOT_LISTENING}")
    hosts = {"127.0.0.1", "localhost", *(["[::1]"] if has_ipv6() else [])}
    called: set[str] = set()

    with ExitStack() as stack:
        for host in hosts:
            # With "localhost:0", gRPC picks a port on ::1, and omits 127.0.0.1 if that port is in use there.
            ip = "127.0.0.1" if host == "localhost" else host
            address = stack.enter_context(serving(host=ip, ready=partial(called.add, host)))
            coord_client.register("orders", address.replace(ip, host)).open()

        coord_client.register("orders", "localhost:not-a-port").open()

        check = stack.enter_context(channel("orders")).unary_unary(CHECK)
        until(lambda: check(b"") and called == hosts, "every instance has had a call")


def test_an_instance_that_hangs_is_ejected(coord_client: coord.Client) -> None:
    """Calls alternate between the two instances, so six successes in a row show that the hanging one is skipped."""
    end = threading.Event()
    with serving() as good, serving(ready=end.wait) as hanging, ExitStack() as stack:
        stack.callback(end.set)
        coord_client.register("orders", good).open()
        coord_client.register("orders", hanging).open()
        check = stack.enter_context(channel("orders")).unary_unary(CHECK)

        until(lambda: status_of(check, timeout=0.2) is DEADLINE_EXCEEDED, "the hanging instance gets a call")
        until(lambda: all(status_of(check, timeout=0.2) == SERVING for _ in range(6)), "it gets no more calls")


def test_an_instance_that_hangs_is_ejected_while_none_is_available(coord_client):
    end = threading.Event()
    with serving() as good, serving(ready=end.wait) as hanging, ExitStack() as stack:
        stack.callback(end.set)
        registrations = [coord_client.register("orders", address).open() for address in (good, hanging)]
        orders = stack.enter_context(channel("orders"))
        orders.get_state()  # the channel learns both addresses

        for registration in registrations:
            registration.update(weight=0)
        until(lambda: not orders._view.instances, "the channel sees no instance")

        check = orders.unary_unary(CHECK)
        until(lambda: status_of(check, timeout=0.2) is DEADLINE_EXCEEDED, "the hanging instance gets a call")
        until(lambda: all(status_of(check, timeout=0.2) == SERVING for _ in range(6)), "it gets no more calls")


@pytest.mark.parametrize("style", ["future", "asyncio", "cancelled", "stream"])
async def test_an_instance_that_hangs_is_ejected_however_it_is_called(coord_client, style):
    async def succeeds():
        try:
            if style == "asyncio":
                return await aio_orders.unary_unary(CHECK)(b"", timeout=0.2)
            if style == "cancelled":
                return await asyncio.wait_for(aio_orders.unary_unary(CHECK)(b""), 0.2)
            if style == "future":
                return await asyncio.to_thread(orders.unary_unary(CHECK).future(b"", timeout=0.2).result)
            return await asyncio.to_thread(list, orders.unary_stream(CHECK)(b"", timeout=0.2))
        except grpc.RpcError, TimeoutError:
            return False

    end = threading.Event()
    with serving() as good, serving(ready=end.wait) as hanging, ExitStack() as stack:
        stack.callback(end.set)
        for address in (good, hanging):
            await asyncio.to_thread(coord_client.register("orders", address).open)
        orders = stack.enter_context(await asyncio.to_thread(channel, "orders"))

        async with coord.aio.default_client(), async_channel("orders") as aio_orders, asyncio.timeout(PATIENCE):
            while await succeeds():
                pass
            while not all([await succeeds() for _ in range(6)]):
                pass


def test_a_future_that_the_program_drops_is_cancelled(coord_client):
    called = threading.Event()
    ended = threading.Event()

    def find(_request, context):
        context.add_callback(ended.set)
        called.set()
        ended.wait()

    with serving(services=finding(find)) as address, ExitStack() as stack:
        stack.callback(ended.set)
        coord_client.register("orders", address).open()
        future = stack.enter_context(channel("orders")).unary_unary("/Orders/Find").future(b"")
        assert called.wait(PATIENCE)

        del future
        assert ended.wait(PATIENCE)


def test_an_instance_that_answers_not_found_keeps_getting_calls(coord_client):
    """With outlier detection, gRPC would eject it after a second, and for five seconds."""

    def not_found(_request, context):
        context.abort(grpc.StatusCode.NOT_FOUND, "no such order")

    with serving(services=finding(lambda *_: b"7")) as first, serving(services=finding(not_found)) as second:
        coord_client.register("orders", first).open()
        coord_client.register("orders", second).open()

        with channel("orders") as service:
            find = service.unary_unary("/Orders/Find")
            until(lambda: len({status_of(find) for _ in range(2)}) == 2, "both instances are connected")

            after_two_intervals = time.monotonic() + 2.5
            while time.monotonic() < after_two_intervals:
                assert {status_of(find) for _ in range(2)} == {b"7", grpc.StatusCode.NOT_FOUND}


def test_an_instance_is_ejected_although_retries_hide_its_failures(coord_client):
    refusals = []

    def refuse(request, context):
        refusals.append(request)
        context.abort(grpc.StatusCode.UNAVAILABLE, "overloaded")

    def is_avoided():
        refusals.clear()
        return all(status_of(find) == b"7" for _ in range(6)) and not refusals

    with serving(services=finding(lambda *_: b"7")) as good, serving(services=finding(refuse)) as refusing:
        coord_client.register("orders", good).open()
        with channel("orders", idempotent=["Orders"]) as orders:
            find = partial(orders.unary_unary("/Orders/Find"), wait_for_ready=True)
            coord_client.register("orders", refusing).open()
            until(lambda: status_of(find) and refusals, "the refusing instance gets a call")
            until(is_avoided, "it gets no more calls")


def test_a_fault_does_not_make_a_large_service_forget_its_live_instance(coord_client):
    def find(request, context):
        return context.abort(grpc.StatusCode.INTERNAL, "a bug") if request else b"7"

    with serving(services=finding(find)) as live, ExitStack() as stack:
        coord_client.register("orders", live).open()
        for _ in range(39):
            closed = stack.enter_context(socket.socket())
            closed.bind(("127.0.0.1", 0))
            coord_client.register("orders", f"127.0.0.1:{closed.getsockname()[1]}").open()

        for _ in range(5):  # a channel that has forgotten it may still choose its group by chance
            call = stack.enter_context(channel("orders")).unary_unary("/Orders/Find")
            assert call(b"", wait_for_ready=True) == b"7"
            with pytest.raises(grpc.RpcError, match="a bug"):
                call(b"fail")
            assert status_of(call) == b"7"


def test_the_delay_between_connection_attempts_is_limited(
    coord_client: coord.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The delay grows so slowly that only an outage of a minute would show its limit, so this checks the option."""
    option = "grpc.max_reconnect_backoff_ms"
    connect = Mock(wraps=grpc.insecure_channel)
    monkeypatch.setattr(grpc, "insecure_channel", connect)
    coord_client.register("orders", NOT_LISTENING).open()

    def limit(*options: tuple[str, int]) -> Any:
        with channel("orders", options=options) as orders:
            status_of(orders.unary_unary(CHECK))
        _target, passed = connect.call_args.args
        return dict(passed)[option]

    assert limit() == 2000
    assert limit((option, 30_000)) == 30_000


class Tracer(grpc.UnaryUnaryClientInterceptor):
    def intercept_unary_unary(self, continuation: Any, client_call_details: Any, request: Any) -> Any:
        return continuation(client_call_details, request)


@pytest.mark.parametrize("tracers", [0, 2])
def test_waiting_for_ready_follows_the_service(
    coord_client: coord.Client, monkeypatch: pytest.MonkeyPatch, tracers: int
) -> None:
    """The only instance is down when a call starts with `wait_for_ready`. It must go to an instance that registers
    later.

    `tracers` imitates OpenTelemetry and Sentry, which each replace gRPC's function with one that wraps the channel.
    """
    connect = grpc.insecure_channel
    interceptors = [Tracer()] * tracers
    monkeypatch.setattr(grpc, "insecure_channel", lambda *args: grpc.intercept_channel(connect(*args), *interceptors))

    coord_client.register("orders", NOT_LISTENING).open()
    with serving() as address, channel("orders") as orders:
        check = orders.unary_unary(CHECK)
        ready = grpc.channel_ready_future(cast("Any", orders))
        waiting = in_thread(lambda: check(b"", wait_for_ready=True))

        # A second call gives up after 0.2 s. It times out, instead of failing because the instance is down.
        assert status_of(check, wait_for_ready=True, timeout=0.2) is DEADLINE_EXCEEDED
        assert not ready.done()

        coord_client.register("orders", address).open()
        assert waiting() == SERVING
        assert ready.result(PATIENCE) is None


@pytest.fixture
def unregistered_address(coord_client: coord.Client) -> Iterator[str]:
    """The address of a running server. The only registered instance of "orders" is another one, which is down."""
    with serving() as address, coord_client.register("orders", NOT_LISTENING):
        yield address


async def test_waiting_for_ready_follows_the_service_in_asyncio(unregistered_address: str) -> None:
    """A unary and a streaming call start while the only instance is down.

    Both must go to the one that registers later.
    """
    async with coord.aio.default_client() as client, async_channel("orders") as orders:
        check = orders.unary_unary(CHECK)
        unary = check(b"", wait_for_ready=True)
        stream = orders.stream_stream(CHECK)(iter([b""]), wait_for_ready=True)

        # A third call gives up after 0.2 s. It times out, instead of failing because the instance is down.
        with pytest.raises(grpc.RpcError, match="DEADLINE_EXCEEDED"):
            await check(b"", wait_for_ready=True, timeout=0.2)

        async with client.register("orders", unregistered_address):
            await orders.channel_ready()
            assert await unary == SERVING
            assert [response async for response in stream] == [SERVING]


def test_options_reach_grpc(coord_client: coord.Client) -> None:
    """The option limits responses to one byte, and the health check's has two."""
    with serving() as address:
        coord_client.register("orders", address).open()
        with channel("orders", options=[("grpc.max_receive_message_length", 1)]) as orders:
            assert status_of(orders.unary_unary(CHECK)) is grpc.StatusCode.RESOURCE_EXHAUSTED


@pytest.mark.parametrize(("policy", "instances_used"), [({}, 3), ({"loadBalancingConfig": [{"pick_first": {}}]}, 1)])
def test_a_service_config_keeps_round_robin_unless_it_has_a_policy(
    coord_client: coord.Client, policy: dict[str, Any], instances_used: int
) -> None:
    config = {"methodConfig": [{"name": [{}], "timeout": "60s"}], **policy}
    called: set[int] = set()

    with ExitStack() as stack:
        for number in range(3):
            address = stack.enter_context(serving(ready=partial(called.add, number)))
            coord_client.register("orders", address).open()

        orders = stack.enter_context(channel("orders", options=[("grpc.service_config", json.dumps(config))]))
        check = orders.unary_unary(CHECK)
        for _ in range(30):
            check(b"")
        until(lambda: check(b"") and len(called) == instances_used, f"{instances_used} instances have had calls")


@pytest.mark.usefixtures("coord_client")
def test_idempotent_is_refused_with_a_service_config() -> None:
    with pytest.raises(coord.UsageError, match="retryPolicy"):
        channel("orders", idempotent=[CHECK], options=[("grpc.service_config", "{}")])


@pytest.mark.usefixtures("coord_client")
async def test_idempotent_is_refused_with_a_service_config_in_asyncio() -> None:
    with pytest.raises(coord.UsageError, match="retryPolicy"):
        async with async_channel("orders", idempotent=[CHECK], options=[("grpc.service_config", "{}")]):
            pass


@pytest.mark.parametrize(
    ("idempotent", "retried"),
    [
        ([], []),
        (["shop.Orders/Find"], ["/shop.Orders/Find"]),
        (["/shop.Orders/Find"], ["/shop.Orders/Find"]),
        ("shop.Orders/Find", ["/shop.Orders/Find"]),
        (["shop.Orders/Find", "/shop.Orders/Find"], ["/shop.Orders/Find"]),
        (["shop.Orders", "/shop.Orders/", "shop.Orders/Find"], ["/shop.Orders/Find", "/shop.Orders/Pay"]),
        ([""], []),
        (["/"], []),
    ],
    ids=str,
)
def test_only_the_listed_methods_are_retried(coord_client: coord.Client, idempotent: Any, retried: list[str]) -> None:
    """Every call fails with UNAVAILABLE. Its message is its method's name, so that the server can list the attempts."""
    methods = ["/shop.Orders/Find", "/shop.Orders/Pay", "/shop.Bills/Find"]
    attempts: list[str] = []

    def fail(message: bytes, context: Any) -> None:
        attempts.append(message.decode())
        context.abort(grpc.StatusCode.UNAVAILABLE, "shutting down")

    handlers = dict.fromkeys(["Find", "Pay"], grpc.unary_unary_rpc_method_handler(fail))
    services = [grpc.method_handlers_generic_handler(name, handlers) for name in ("shop.Orders", "shop.Bills")]

    with serving(services=services) as address:
        coord_client.register("orders", address).open()
        with channel("orders", idempotent=idempotent) as orders:
            for method in methods:
                with pytest.raises(grpc.RpcError, match="shutting down"):
                    orders.unary_unary(method)(method.encode())

    assert [method for method in methods if attempts.count(method) > 1] == retried


@pytest.mark.parametrize("ending", ["deregistered", "expired"])
def test_an_address_that_was_given_up_gets_no_calls(coord_client: coord.Client, ending: str) -> None:
    """The server keeps running, like another application that has taken the port."""
    with serving() as address, channel("orders", tags={"v": "1"}) as orders:
        coord_client.register("orders", "127.0.0.1:1", metadata={"v": "2"}).open()
        coord_client.put("coord/services/orders/a", json.dumps({"address": address, "metadata": {"v": "1"}}))
        check = orders.unary_unary(CHECK)
        assert check(b"", wait_for_ready=True, timeout=30) == SERVING

        if ending == "deregistered":
            coord_client.put("coord/services/orders/a", json.dumps({"address": address, "state": "leaving"}))
        coord_client.delete("coord/services/orders/a")
        until(lambda: not orders._view.instances, "the channel sees no instance")

        if ending == "expired":
            assert check(b"", timeout=30) == SERVING
            expired = orders._view._mirror._expired
            expired.update({place: (instance, end - 60) for place, (instance, end) in expired.items()})
        with pytest.raises(coord.NoInstances):
            check(b"")


def test_without_any_instance(coord_client: coord.Client) -> None:
    with channel("orders") as orders, pytest.raises(coord.NoInstances):
        orders.unary_unary(CHECK)(b"")


def test_an_instance_has_the_certificate_of_its_service(coord_client: coord.Client, tmp_path: Path) -> None:
    """One server is registered for two services, with a certificate for "orders" only. The name that is verified is
    "<service>.coord.internal", and not the instance's address.
    """
    authority = Authority(tmp_path / "authority")
    certificate, key = authority.issue("orders", "subjectAltName=DNS:orders.coord.internal")
    trust = grpc.ssl_channel_credentials(authority.ca.read_bytes())

    with serving(grpc.ssl_server_credentials([(key.read_bytes(), certificate.read_bytes())])) as address:
        coord_client.register("orders", address).open()
        coord_client.register("bills", address).open()

        with channel("orders", credentials=trust) as orders:
            assert orders.unary_unary(CHECK)(b"") == SERVING
        with channel("bills", credentials=trust) as bills, pytest.raises(grpc.RpcError, match="Hostname"):
            bills.unary_unary(CHECK)(b"")
