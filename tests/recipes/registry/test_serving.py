"""The address at which a server is registered, and process shutdown.

`serving` registers a server in the background, once the process listens. `listen_on` fakes the process's listening
sockets, and the `port` fixture makes it appear to listen on 0.0.0.0:8080, on a host with the address 10.0.0.7.
`served_address` returns the address of the socket, or None while there is none, and `reachable_address` turns that into
the one to register.

Two `serving` blocks with the same address stand for two workers of one web server. Only one registers it, and the other
takes over when the first closes. `Check` is a health check that blocks until the test puts a result into `results`.
`drain=0` skips the wait for clients when an instance leaves.
"""

import asyncio
import os
import queue
import signal
import socket
import sys
import threading
from contextlib import ExitStack
from functools import partial
from typing import Any

import pytest

import coord
from coord._core.coroutines import run_blocking
from coord._system import listening as system
from coord.recipes._blocking.registry.register import Registration
from coord.recipes.registry import listening
from coord.recipes.registry.instance import parse_instance
from coord.recipes.registry.serving import AsyncServing
from coord.testing.server import FaultyServer
from tests.support.waiting import PATIENCE, until


def listen_on(monkeypatch, *addresses):
    """Make this process appear to listen on these addresses."""
    monkeypatch.setattr(
        system, "listeners", lambda: [system.Listener(address, blocking=False, identity="") for address in addresses]
    )


def served_address(given=None, port=None):
    served = listening.find_server(given, port)
    return None if served is None else served.address


@pytest.fixture
def port(monkeypatch):
    """The only port on which this process appears to listen."""
    listen_on(monkeypatch, ("0.0.0.0", 8080))
    monkeypatch.setattr(listening, "_own_address", lambda *_: "10.0.0.7")


@pytest.mark.parametrize(
    ("given", "environment", "address"),
    [
        (":8080", {}, "10.0.0.7:8080"),
        ("10.0.0.8:81", {}, "10.0.0.8:81"),
        ("shop.example", {"COORD_ADVERTISE": "10.0.0.8:80"}, "shop.example:8080"),
        (None, {"COORD_ADVERTISE": "10.0.0.8:80", "POD_IP": "10.0.0.9"}, "10.0.0.8:80"),
        (None, {"POD_IP": "fd00::9"}, "[fd00::9]:8080"),
        (None, {}, "10.0.0.7:8080"),
        ("https://shop.example/orders", {}, "https://shop.example/orders"),
    ],
)
def test_the_address(port, monkeypatch, given, environment, address):
    """The given address comes first, then COORD_ADVERTISE, then POD_IP. A host or port that is still missing is
    detected.
    """
    for name in ("COORD_ADVERTISE", "POD_IP"):
        monkeypatch.setenv(name, environment.get(name, ""))

    served = served_address(given, 8080)
    assert served is not None
    assert listening.reachable_address("orders", served, given, ()) == address


def test_a_named_port_is_awaited_and_gives_the_host(monkeypatch):
    """At first only another port is open. Once port 80 is, its host is used, preferring one that is not loopback."""
    listen_on(monkeypatch, ("0.0.0.0", 9464))
    assert served_address(":80") is None

    listen_on(monkeypatch, ("0.0.0.0", 9464), ("127.0.0.1", 80), ("192.168.0.7", 80))
    assert served_address(":80") == "192.168.0.7:80"


@pytest.mark.parametrize(
    ("given", "endpoint", "warns"),
    [
        (":80", "registry.example:2379", True),
        (":80", "[fd00::1]:2379", True),
        ("127.0.0.1", "registry.example:2379", False),
        (":80", "localhost:2379", False),
        (":80", "[::1]:2379", False),
        (":80", "unix:/run/coord.sock", False),
    ],
)
def test_a_detected_loopback_address_is_reported_if_the_registry_is_remote(caplog, given, endpoint, warns):
    """The server listens only on loopback, so clients on other hosts cannot reach it. There is no warning if the caller
    has chosen that host, or if coord's server (`endpoint`) is on this host too.
    """
    assert listening.reachable_address("orders", "127.0.0.1:80", given, [endpoint]) == "127.0.0.1:80"
    assert ("COORD_ADVERTISE" in caplog.text) is warns


def test_a_process_with_several_ports_must_name_one(monkeypatch):
    listen_on(monkeypatch, ("127.0.0.1", 80), ("127.0.0.1", 81))
    with pytest.raises(coord.UsageError, match=r"listens on several ports \(80, 81\)"):
        served_address()
    assert served_address("127.0.0.1:80") == "127.0.0.1:80"


def test_an_id_of_none_is_the_default_id_which_all_workers_share(monkeypatch, coord_client):
    listen_on(monkeypatch, ("127.0.0.1", 80))

    with coord.serving("orders", "127.0.0.1:80", drain=0, id=None):
        until(lambda: coord_client.instances("orders"), "it is registered")
        (instance,) = coord_client.instances("orders")

    assert instance.id == listening.id_of_address("127.0.0.1:80", "coord")


def test_a_server_with_a_long_name_is_registered(port, coord_client):
    address = f"https://{'orders.' * 40}example/"
    with coord_client.serving("orders", address, drain=0):
        (instance,) = until(lambda: coord_client.instances("orders"), "it is registered")
    assert instance.address == address


def test_an_ordinary_default_id_shows_the_address():
    assert listening.id_of_address("127.0.0.1:80", "coord").startswith("127.0.0.1-80-")


def test_the_default_id_depends_on_the_port_but_not_on_the_password():
    def ids(*addresses):
        return {listening.id_of_address(address, "coord") for address in addresses}

    assert len(ids("amqp://ana:secret@broker:1", "amqp://ana:gu@ess@broker:1")) == 1
    assert len(ids("amqp://ana:secret@broker:1", "amqp://ana:secret@broker:2", "http://h:1/@a", "http://h:2/@a")) == 4


def test_a_port_without_its_colon_is_refused(coord_client, monkeypatch):
    with pytest.raises(coord.UsageError, match="write ':8000'"):
        coord_client.serving("orders", "8000")

    monkeypatch.setenv("COORD_ADVERTISE", "8000")
    with pytest.raises(coord.UsageError, match="write ':8000'"):
        coord_client.serving("orders")


def test_the_warning_about_a_missing_socket_has_no_password(caplog):
    listening.warn_not_listening("broker", "amqp://ana:secret@broker")
    assert "not listening on amqp://broker " in caplog.text


def test_a_detected_port_is_deregistered_when_a_second_one_appears(monkeypatch, caplog, coord_client):
    """The first port to open may be the wrong one, such as that for metrics. A registration that names its port is
    unaffected.
    """
    for name in ("COORD_ADVERTISE", "POD_IP"):
        monkeypatch.delenv(name, raising=False)
    listen_on(monkeypatch, ("127.0.0.1", 80))
    with coord.serving("detected", drain=0), coord.serving("named", "127.0.0.1:80", drain=0):
        until(lambda: coord_client.instances("detected") and coord_client.instances("named"), "both are registered")

        # With a second port, the detected one is ambiguous.
        listen_on(monkeypatch, ("127.0.0.1", 9464), ("127.0.0.1", 80))
        until(lambda: "several ports (80, 9464)" in caplog.text, "the error is logged")
        assert not coord_client.instances("detected")
        assert [instance.address for instance in coord_client.instances("named")] == ["127.0.0.1:80"]


def test_one_server_is_registered_in_several_layouts_namespaces_and_clusters(port):
    """Workers with the same address normally leave the registration to one of them. These six must not be taken for
    such workers: `until` fails unless each of them registers.
    """
    with (
        coord.connect("memory://") as one,
        coord.connect(one.endpoints[0], namespace="/other/") as other_namespace,
        coord.connect("memory://") as other_cluster,
        ExitStack() as stack,
    ):
        places: list[Any] = [(one, layout) for layout in ("coord", "go", "traefik", "skydns")]
        places += [(other_namespace, "coord"), (other_cluster, "coord")]

        for client, layout in places:
            stack.enter_context(client.serving("orders", "127.0.0.1:8080", layout=layout, drain=0))
            until(partial(client.instances, "orders", layout=layout), f"{client} has it in the {layout} layout")


def test_a_worker_that_was_reloaded_with_other_endpoints_keeps_its_registration(port, monkeypatch):
    """Under gunicorn, an exiting worker rewrites the key to leave it in place for its successor. Here the successor has
    already registered, so the old worker must not touch the key.
    """
    monkeypatch.setattr(listening.GunicornMaster, "listening", True)
    with coord.connect("memory://") as one, coord.connect([one.endpoints[0], "127.0.0.1:1"]) as other:
        old = one.serving("orders", "127.0.0.1:8080", ttl=600).open()
        until(lambda: one.instances("orders"), "the old worker has registered")

        # A new worker takes over, with another list of endpoints for the same cluster.
        with other.serving("orders", "127.0.0.1:8080", zone="new", ttl=600):
            until(lambda: one.instances("orders")[0].zone == "new", "the new worker has registered")

            key = one.instances("orders")[0].key
            stored = one.get(key)
            old.close()
            assert one.get(key) == stored


def test_a_leaving_worker_does_not_overwrite_a_successor_that_has_just_registered(port, monkeypatch, coord_client):
    """Under gunicorn, a leaving worker reads its key, pauses, and writes it again. It is replaced during the pause."""
    monkeypatch.setattr(listening.GunicornMaster, "listening", True)
    old = coord_client.serving("orders", "127.0.0.1:8080", ttl=600).open()
    (instance,) = until(lambda: coord_client.instances("orders"), "the old worker has registered")

    lease = coord_client.lease.grant(600).id
    monkeypatch.setattr(type(old), "_pause", lambda *_: coord_client.put(instance.key, "successor", lease=lease))
    old.close()

    assert coord_client.get(instance.key).text == "successor"


def test_a_server_that_listens_late_causes_one_warning(monkeypatch, caplog, coord_client):
    """The time allowed for starting is 0, so each of the first lookups, which find no socket, is late."""
    lookups = iter([[]] * 8)
    opened = [system.Listener(("127.0.0.1", 80), blocking=False, identity="")]
    monkeypatch.setattr(system, "listeners", lambda: next(lookups, opened))
    monkeypatch.setattr("coord.recipes._blocking.registry.serving.STARTUP_SECONDS", 0)

    with coord.serving("orders", ":80", drain=0):
        until(lambda: coord_client.instances("orders"), "it is registered")

    assert caplog.text.count("not listening on :80 (TCP ports of this process: none)") == 1


@pytest.mark.socket_table
@pytest.mark.skipif(sys.platform == "win32", reason="Windows does not report whether a socket is blocking")
def test_an_event_loop_ignores_the_port_of_a_threaded_server(monkeypatch):
    for name in ("COORD_ADVERTISE", "POD_IP"):
        monkeypatch.delenv(name, raising=False)

    # Hide the sockets that the process had before this test.
    all_sockets = system.listeners
    unrelated = system.listeners()
    monkeypatch.setattr(
        system, "listeners", lambda: [listener for listener in all_sockets() if listener not in unrelated]
    )

    # A blocking socket belongs to a threaded server, and a non-blocking one to the event loop.
    with socket.create_server(("127.0.0.1", 0)):
        assert listening.async_find_server() is None
        with socket.create_server(("127.0.0.1", 0)) as server:
            server.setblocking(False)
            assert listening.async_find_server().address == f"127.0.0.1:{server.getsockname()[1]}"


@pytest.mark.linux
def test_sigterm_reaches_the_server_after_the_instance_was_deregistered(coord_client):
    """A web server closes its port on SIGTERM. Its handler, `stop_server`, must therefore run only after the instance
    is deregistered and clients have had 0.2 s to notice. It records the instances that it finds.
    """
    ended = threading.Event()
    found: list[object] = []

    def stop_server(*_: object) -> None:
        found.append(coord_client.instances("orders"))
        ended.set()

    before = signal.signal(signal.SIGTERM, stop_server)
    try:
        with socket.create_server(("127.0.0.1", 0)) as server:
            address = f"127.0.0.1:{server.getsockname()[1]}"
            serving = coord.serving("orders", address, drain=0.2).open()
            until(
                lambda: [instance.address for instance in coord_client.instances("orders")] == [address],
                "it is registered",
            )

            # The server's own handler is held back during the drain.
            os.kill(os.getpid(), signal.SIGTERM)
            assert not ended.is_set()
            assert serving.leaving

            until(ended.is_set, "the server's handler is called")
            assert found == [()]
            serving.close()
    finally:
        signal.signal(signal.SIGTERM, before)


class Check:
    """A health check that returns the results that the test gives it."""

    def __init__(self) -> None:
        self.results: queue.Queue[bool] = queue.Queue()
        self.called = threading.Event()

    def __call__(self) -> bool:
        self.called.set()
        return self.results.get(timeout=60)


@pytest.mark.parametrize("layout", ["coord", "go"])
def test_a_worker_that_takes_over_keeps_the_state_until_its_own_check_ends(port, monkeypatch, layout):
    """A new registration is normally unhealthy until its first check passes. A worker that takes over a healthy
    instance must keep it healthy while that check runs, even if it is slow to read the stored state.
    """

    inherit = Registration._inherit_health

    def inherit_slowly(registration, backend):
        run_blocking(backend.sleep(until=backend.now() + 0.5))  # as if it had to connect and log in
        inherit(registration, backend)

    monkeypatch.setattr(Registration, "_inherit_health", inherit_slowly)
    first = Check()
    second = Check()

    options = {"drain": 0, "layout": layout, "check_every": 60, "check_timeout": 60}
    with (
        coord.connect("memory://") as one,
        coord.connect(one.endpoints[0]) as other,
        one.discover("orders", layout=layout) as view,
        one.serving("orders", "127.0.0.1:8080", check=first, **options) as old,
    ):
        first.results.put(True)
        registered = view.pick(timeout=20)

        # The second worker starts to check only once the first has left.
        with other.serving("orders", "127.0.0.1:8080", check=second, **options):
            assert not second.called.wait(0.3)
            old.close()
            until(second.called.is_set, "the second worker checks")

            (stored,) = one.range(registered.key).items
            assert stored.create_revision == registered.revision, "the registration was deleted and created again"
            assert parse_instance(stored, "orders", layout) == registered

            second.results.put(False)
            until(lambda: not any(instance.available for instance in view.instances), "one failure is enough")


def test_a_worker_that_takes_over_an_unhealthy_instance_does_not_make_it_available(port):
    """The second worker's check has no result yet when it rewrites the key, which then has its lease instead of the
    first's.
    """
    first = Check()
    second = Check()
    options: dict[str, Any] = {"drain": 0, "check_every": 60, "check_timeout": 60}
    with (
        coord.connect("memory://") as one,
        coord.connect(one.endpoints[0]) as other,
        one.serving("orders", "127.0.0.1:8080", check=first, **options) as old,
    ):
        first.results.put(False)
        [registered] = until(lambda: one.registered("orders"), "it is registered")
        lease = until(lambda: one.get(registered.key), "it is stored").lease

        with other.serving("orders", "127.0.0.1:8080", check=second, **options):
            assert not second.called.wait(0.3)  # it starts to check only once the first has left
            old.close()

            until(lambda: (item := one.get(registered.key)) and item.lease != lease, "the second worker has written")
            assert not one.registered("orders")[0].available
            second.results.put(True)  # ends the blocked check


def test_a_timeout_does_not_end_the_attempts_to_register(port):
    """The server is cut off for longer than the first attempt to register may take. That must not be recorded as a
    failure.
    """
    with FaultyServer() as server, coord.connect(server.url) as client, ExitStack() as stack:
        with server.partition():
            stack.enter_context(client.serving("orders", "127.0.0.1:8080", drain=0, timeout=0.1))
            with pytest.raises((coord.CallTimeout, coord.Unavailable)):
                client.get("key", timeout=1.5)  # outlasts the first attempt, which may take 1 s

        until(lambda: server.direct.instances("orders") or client.failures, "the first write has ended")
        assert not client.failures


def test_an_outage_before_the_first_write_does_not_prevent_closing(port: None) -> None:
    """The server is cut off, so the registration waits for its first write. `close` must return during the outage."""
    with FaultyServer() as server, coord.connect(server.url) as client:
        serving = client.serving("orders", "127.0.0.1:8080", drain=0)
        closing = threading.Thread(target=serving.close)
        handler = signal.getsignal(signal.SIGTERM)

        with server.partition():
            serving.open()
            signal.signal(signal.SIGTERM, handler)  # another thread cannot restore it
            until(lambda: client._backend.keeper.declarations, "it waits for its first write")

            closing.start()
            closing.join(PATIENCE)
            assert not closing.is_alive()


def test_a_restarted_server_does_not_inherit_the_health_of_a_crashed_one(port):
    """The new process finds a healthy key with its ID, but no worker has handed that over. Its own check has no result
    yet.
    """
    check = Check()

    with (
        coord.connect("memory://") as crashed,
        coord.connect(crashed.endpoints[0]) as client,
        crashed.register("orders", "127.0.0.1:8080", id="1"),  # it is healthy, and its key is still there
        client.serving("orders", "127.0.0.1:8080", id="1", drain=0, check=check, check_every=60, check_timeout=60),
    ):
        until(lambda: not client.registered("orders")[0].available, "it waits for its first check")
        check.results.put(True)  # ends the blocked check


def test_an_address_whose_path_would_be_lost_is_refused(coord_client, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(coord.UsageError, match="whole URL"):
        coord_client.serving("orders", "127.0.0.1:8000/shop")

    monkeypatch.setenv("COORD_ADVERTISE", "127.0.0.1/shop")
    with pytest.raises(coord.UsageError, match="whole URL"):
        coord_client.serving("orders")


@pytest.mark.parametrize(
    ("given", "own_port", "variable", "sockets", "address"),
    [
        ("h:80", None, "", [("::", 9464)], None),
        ("h:80", None, "", [("::", 9464), ("::", 80)], "h:80"),
        ("http://h:80/shop", None, "", [("::", 9464)], None),
        ("http://h:80/shop", None, "", [("::", 80)], "http://h:80/shop"),
        ("https://h/shop", None, "", [("::", 8000)], "https://h/shop"),
        ("https://h/shop", 8000, "", [("::", 9464)], None),
        ("h:80", 8000, "9464", [("::", 80), ("::", 9464)], None),
        ("h:80", None, "8000", [("::", 8000)], "h:80"),
        (":80", 8000, "", [("10.0.0.7", 8000)], "10.0.0.7:80"),
        ("h", 8000, "", [("::", 8000), ("::", 9464)], "h:8000"),
        ("h:80", None, "", [None], "h:80"),  # None is a Unix socket
        ("h:80", None, "", [None, ("::", 9464)], None),
        ("h:80", 8000, "", [None], None),
    ],
)
def test_only_its_own_port_shows_that_a_server_listens(monkeypatch, given, own_port, variable, sockets, address):
    monkeypatch.setenv("COORD_LISTEN_PORT", variable)
    listen_on(monkeypatch, *sockets)
    assert served_address(given, own_port) == address


@pytest.mark.parametrize(("own_port", "variable"), [(0, ""), ("8000", ""), (None, "http"), (None, "65536")])
def test_an_invalid_port_is_refused(monkeypatch, coord_client, own_port, variable):
    monkeypatch.setenv("COORD_LISTEN_PORT", variable)
    with pytest.raises(coord.UsageError, match=r"(?i)port"):
        coord_client.serving("orders", "h:80", port=own_port)


def test_a_server_on_other_ports_is_a_failure_until_its_port_opens(port, monkeypatch, coord_client):
    monkeypatch.setattr("coord.recipes._blocking.registry.serving.STARTUP_SECONDS", 0)
    with coord_client.serving("orders", "h:80", drain=0) as serving:
        (failure,) = until(lambda: coord_client.failures, "it is reported")
        assert "port= or COORD_LISTEN_PORT" in str(failure.error)
        assert serving._refused

        listen_on(monkeypatch, ("::", 80))
        until(lambda: coord_client.instances("orders"), "it is registered")
        assert not coord_client.failures
        assert not serving._refused


NOTICES_A_CLOSED_PORT = pytest.mark.skipif(sys.platform != "linux", reason="coord notices a closed port only on Linux")


@NOTICES_A_CLOSED_PORT
def test_a_server_is_deregistered_while_its_port_is_closed(coord_client):
    """The test's own coord server listens on a Unix socket all the time."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = server.getsockname()
        with coord_client.serving("orders", f"127.0.0.1:{address[1]}", drain=0) as serving:
            until(lambda: serving.update(weight=2), "it is registered")
            server.close()
            until(lambda: not coord_client.registered("orders"), "it is deregistered")
            assert serving.out_of_rotation

            with socket.create_server(address):
                (instance,) = until(lambda: coord_client.instances("orders"), "it is registered again")
                assert instance.weight == 2


@NOTICES_A_CLOSED_PORT
async def test_a_worker_that_stops_just_after_closing_its_port_leaves_the_registration_behind(monkeypatch):
    """With --max-requests, a uvicorn worker under gunicorn closes its socket, and ends the lifespan a moment later."""
    handing_over = asyncio.Event()

    async def pause_until_stopped(*_):
        if not handing_over.is_set():
            handing_over.set()
            await asyncio.Event().wait()

    monkeypatch.setattr(listening.GunicornMaster, "listening", True)
    monkeypatch.setattr("coord.recipes.registry.serving.HANDOVER_SECONDS", PATIENCE)
    monkeypatch.setattr(AsyncServing, "_pause", pause_until_stopped)
    async with coord.aio.connect("memory://") as client, client.discover("recycled") as view:
        with socket.create_server(("127.0.0.1", 0)) as server:
            async with client.serving("recycled", f"127.0.0.1:{server.getsockname()[1]}", ttl=600):
                await view.pick(timeout=PATIENCE)
                server.close()
                await asyncio.wait_for(handing_over.wait(), PATIENCE)

        assert await client.instances("recycled")


def test_a_check_that_returns_a_number_is_a_failure(port, coord_client):
    with coord_client.serving("orders", ":8080", drain=0, check=lambda: 0) as serving:
        (failure,) = until(lambda: coord_client.failures, "it is reported")
        assert "return a comparison" in str(failure.error)
        until(lambda: serving._refused, "probes fail")
        assert not coord_client.instances("orders")


def test_a_refused_update_is_taken_back(port, coord_client):
    health = [True]
    options = {"metadata": {"v": "1"}, "check": lambda: health[0], "check_every": 0.1, "check_failures": 1}
    with coord_client.serving("orders", ":8080", drain=0, **options) as serving:
        until(lambda: serving.update(weight=2), "it is registered")
        with pytest.raises(coord.RequestRefused):
            serving.update(metadata={"notes": "x" * 1_700_000})
        assert serving._options["metadata"] == {"v": "1"}

        health[0] = False
        assert serving.update(weight=3)
        until(lambda: not coord_client.instances("orders"), "the check still takes it out of rotation")
        assert [(one.weight, one.metadata) for one in coord_client.registered("orders")] == [(3, {"v": "1"})]


def test_the_default_id_contains_no_path():
    assert listening.id_of_address("https://h:1/hooks/token", "coord").isdigit()
    assert listening.id_of_address("https://h:1/", "coord").startswith("https---h-1")
