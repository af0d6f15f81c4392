"""Limits with `fail_open` in an outage: each client applies them by itself, and shares them again afterwards."""

import ast
import asyncio
import socket
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, contextmanager, suppress

import pytest
from prometheus_client import CollectorRegistry

import coord
from coord._backend.patience import Patience, ServerSilent
from coord._core.coroutines import run_blocking
from coord.errors import AuthenticationFailed, CallTimeout, LockTimeout, PermissionDenied
from coord.integrations import prometheus
from coord.ops import Put, Txn
from coord.recipes._base import fail_open
from coord.testing.server import FaultyServer
from tests.conftest import make_server
from tests.support.both_apis import APIS, as_async, resolve, run_with_client, sleep
from tests.support.documents import example
from tests.support.waiting import PATIENCE, in_thread, until

pytestmark = [pytest.mark.process, pytest.mark.timeout(120)]


def guides_slot(client, limit):
    """Return the function `slot` of the guide, for this client."""
    [function] = [
        node
        for node in ast.parse(example("guides/more-locks.md", "def slot")).body
        if isinstance(node, ast.FunctionDef)
    ]
    names = {"coord": client, "limits": {"acme": limit, "idle": 1}}
    exec(compile(ast.Module([function], []), "the guide", "exec"), names)
    return names["slot"]


def is_admitted(slot):
    try:
        with slot:
            return True
    except LockTimeout:
        return False


def events(caplog):
    return [event for record in caplog.records if (event := getattr(record, "coord_event", "")).startswith("limits_")]


class Gateway:
    """Keeps five requests of one tenant coming, which has a limit of two."""

    def __init__(self, client):
        self.slot = guides_slot(client, 2)
        self.served = 0
        self.most = 0
        self.stop = threading.Event()
        self._running = []
        self.joins = [in_thread(self._serve) for _ in range(5)]

    def _serve(self):
        while not self.stop.wait(0.02):
            with suppress(LockTimeout), self.slot("acme"):
                self._running.append(None)
                self.most = max(self.most, len(self._running))
                self.stop.wait(0.05)
                self._running.pop()
                self.served += 1


@pytest.mark.parametrize("fault", ["stopped", "frozen", pytest.param("restarted", marks=pytest.mark.repetition)])
def test_the_guides_limit_outlasts_an_outage(server_kind, fault):
    with ExitStack() as stack:
        server = stack.enter_context(make_server(server_kind)).start()
        *clients, other = [stack.enter_context(coord.connect(server.endpoint)) for _ in range(3)]
        gateways = [Gateway(client) for client in clients]
        for gateway in gateways:
            stack.callback(gateway.stop.set)

        def keeps_serving():
            for gateway in gateways:
                goal = gateway.served + 20
                until(lambda: gateway.served > goal, "requests to be served")  # noqa: B023

        with gateways[0].slot("idle"):  # a request that lasts through the outage
            until(lambda: all(gateway.served for gateway in gateways), "the first requests")
            {"stopped": server.stop, "frozen": server.pause, "restarted": server.crash}[fault]()
            keeps_serving()
            assert not is_admitted(gateways[0].slot("idle"))
            {"stopped": server.start, "frozen": server.resume, "restarted": keeps_serving}[fault]()

        with other.semaphore("requests/idle", 1, timeout=PATIENCE):
            for gateway in gateways:
                until(lambda: not is_admitted(gateway.slot("idle")), "the limit to be shared")  # noqa: B023

        for gateway in gateways:
            gateway.stop.set()
            for join in gateway.joins:
                join()  # raises what a request has raised
            assert gateway.most <= 2


@pytest.mark.parametrize("api", APIS)
def test_a_client_keeps_to_its_rate_and_reports_the_outage_once(api, caplog):
    registry = CollectorRegistry()

    async def work(client):
        mails = client.rate_limit("mails", 5, per="1h", fail_open=1)
        quick = client.rate_limit("quick", 20, burst=1, fail_open=1)
        assert await resolve(mails.try_acquire(2))

        with server.partition():
            assert [await resolve(mails.try_acquire()) for _ in range(5)] == [True] * 3 + [False] * 2
            for _ in range(3):
                assert await resolve(quick.acquire())
            assert registry.get_sample_value("coord_limits_local") == 1

            with pytest.raises(CallTimeout) as late:
                await resolve(mails.reset())
            assert not late.value.outcome_known

        while registry.get_sample_value("coord_limits_local"):
            await resolve(quick.acquire())

    with FaultyServer() as server, ExitStack() as stack:
        stack.callback(prometheus.install(registry))
        run_with_client(api, work, server.url)

    until(lambda: len(events(caplog)) > 1, "the log")
    assert events(caplog) == ["limits_local", "limits_shared"]


def test_an_outage_ends_without_a_caller(caplog, monkeypatch):
    monkeypatch.setattr(fail_open, "IDLE_SECONDS", 0.2)
    with FaultyServer() as server, coord.connect(server.url) as client:
        with server.partition():
            assert client.rate_limit("mails", 5, fail_open=1).try_acquire()
        until(lambda: events(caplog) == ["limits_local", "limits_shared"], "the end of the outage")


async def test_a_waiter_enters_when_the_server_goes_silent_and_a_running_block_goes_on():
    with FaultyServer() as server, server.direct.semaphore("pool", 2):
        async with coord.aio.connect(server.url) as client:
            pool = client.semaphore("pool", 2, ttl=2, fail_open=1)

            async def wait():
                async with pool:
                    return "entered"

            async with pool:
                waiter = asyncio.create_task(wait())
                while len(await pool.contenders()) < 3:
                    await sleep(0.02)

                with server.partition():
                    assert await waiter == "entered"
                    await sleep(2)  # the permit of this block expires


FORKS_IN_A_BLOCK = """
import os, sys, coord

with coord.connect(sys.argv[1], namespace=sys.argv[2]) as client:
    pool = client.semaphore("pool", 2, timeout=10, fail_open=30)
    with pool:
        if not os.fork():
            for _ in range(2):
                with pool:
                    print("entered", flush=True)
            os._exit(0)
        os.wait()
"""


def test_a_forked_child_releases_its_own_permit_and_not_the_inherited_one(server, prefix):
    command = sys.executable, "-c", FORKS_IN_A_BLOCK, server.endpoint, prefix.decode()
    assert subprocess.check_output(command, text=True).split() == ["entered"] * 2


def test_a_blocking_write_that_cannot_connect_uses_up_the_patience():
    """A recipe would repeat it after any other error, each time with a new patience."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        with coord.connect(f"http://127.0.0.1:{unused.getsockname()[1]}") as client:
            for _ in range(3):
                patience = Patience(0.25)
                patience.served()
                with pytest.raises(ServerSilent):
                    run_blocking(client._backend.impatient(patience).txn(Txn(then=(Put(b"key", b""),)), deadline=None))


@contextmanager
def slow_link(endpoint, delay):
    """Yield an endpoint whose responses are late."""
    host, _, port = endpoint.removeprefix("http://").partition(":")

    def copy(source, sink, seconds):
        with suppress(OSError), source, sink:
            while data := source.recv(65536):
                time.sleep(seconds)
                sink.sendall(data)
            sink.shutdown(socket.SHUT_RDWR)

    def accept():
        with suppress(OSError):
            while True:
                near, far = listener.accept()[0], socket.create_connection((host, port))
                for arguments in (near, far, 0), (far, near, delay):
                    threading.Thread(target=copy, args=arguments, daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, daemon=True).start()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        listener.shutdown(socket.SHUT_RDWR)


@pytest.mark.parametrize("api", APIS)
def test_a_link_that_is_always_too_slow_is_logged_once(api, server, prefix, caplog, monkeypatch):
    monkeypatch.setattr(fail_open, "IDLE_SECONDS", 0.2)

    async def work(client):
        for tenant in range(40):
            async with as_async(client.semaphore(f"requests/{tenant}", 1, fail_open=0.05)):
                await sleep(0.1)
        await sleep(2)  # a time without callers does not make the link any faster

    with slow_link(server.endpoint, 0.5) as endpoint:
        run_with_client(api, work, endpoint, prefix.decode())

    until(lambda: events(caplog), "the log")
    assert events(caplog) == ["limits_local"]


@pytest.mark.parametrize(("password", "refusal"), [("wrong", AuthenticationFailed), ("right", PermissionDenied)])
def test_a_refusal_is_raised_although_it_takes_longer_than_fail_open(password, refusal, server_kind):
    with make_server(server_kind, flags=["--bcrypt-cost=4"]) as server:
        with coord.connect(server.start().endpoint) as root:
            root.auth.add_user("root", "right")
            root.auth.grant_role("root", "root")
            root.auth.add_user("stranger", "right")
            root.auth.enable()

        with (
            slow_link(server.endpoint, 0.1) as endpoint,
            coord.connect(endpoint, user="stranger", password=password) as client,
        ):

            def is_refused():
                try:
                    client.rate_limit("mails", 1000, fail_open=0.01).try_acquire()
                except refusal:
                    return True
                return False

            until(is_refused, "the first refusal")
            assert is_refused()
