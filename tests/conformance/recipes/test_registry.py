"""Registry and discovery over real connections, on every server, blocking and asyncio.

`client` and `other` are two clients in a namespace of the test's own, and stand for two processes. `stored(client)`
lists the keys in the namespace, except those that name processes.

A `Listener` collects the changes of a service in a thread, and `assert_received` waits until they equal the given ones.
"""

import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

import coord
from coord.recipes._base.views.members import ChangeKind
from coord.recipes.registry.instance import Instance
from tests.support.keys import stored
from tests.support.servers import ServerProcess
from tests.support.waiting import until

TTL = 2  # the minimum TTL with etcd's default election timeout

JOINED = ChangeKind.JOINED
UPDATED = ChangeKind.UPDATED
LEFT = ChangeKind.LEFT


class Listener:
    """Collects a service's changes in a thread."""

    def __init__(self, client: coord.Client, service: str) -> None:
        self.reported: list[tuple[ChangeKind, str]] = []
        self._changes = client.discover(service).changes()
        self._thread = threading.Thread(target=self._listen, daemon=True)
        self._thread.start()

    def _listen(self) -> None:
        try:
            for change in self._changes:
                self.reported.append((change.kind, change.instance.address))
        except coord.ClosedError:
            pass  # the test's client is closed

    def assert_received(self, *wanted: tuple[ChangeKind, str]) -> None:
        """Wait for these changes, and check that they are all the changes so far."""
        until(lambda: len(self.reported) >= len(wanted), f"{wanted}, heard {self.reported}")
        assert self.reported == list(wanted)


def addresses(found: tuple[Instance, ...]) -> list[str]:
    return [instance.address for instance in found]


# --- registering and finding


def test_register_update_deregister(client: coord.Client, other: coord.Client) -> None:
    listener = Listener(other, "orders")
    assert other.instances("orders") == ()

    with client.register("orders", "a:1", metadata={"v": "1"}, weight=2, zone="z", ttl=TTL) as registration:
        (found,) = other.instances("orders")
        assert found.service == "orders"
        assert found.id == registration.instance.id
        assert found.address == "a:1"
        assert found.metadata == {"v": "1"}
        assert found.weight == 2
        assert found.zone == "z"
        listener.assert_received((JOINED, "a:1"))

        registration.update(address="a:2", weight=0)
        listener.assert_received((JOINED, "a:1"), (UPDATED, "a:2"))

    assert other.instances("orders") == ()
    listener.assert_received((JOINED, "a:1"), (UPDATED, "a:2"), (LEFT, "a:2"))
    assert stored(client) == [], "nothing is left behind"


# --- what goes wrong


def test_registrations_survive_the_loss_of_all_data(
    fresh_server: Callable[..., ServerProcess],
) -> None:
    """The server comes back empty. The client must register its instance again by itself."""
    server = fresh_server()
    with (
        coord.connect(server.endpoint) as client,
        coord.connect(server.endpoint) as other,
        client.register("orders", "a:1", ttl=10),  # longer than a restart takes
        other.discover("orders") as view,
    ):
        server.stop()
        server.lose_data()
        server.start()

        def is_registered() -> bool:
            try:
                return addresses(client.instances("orders")) == ["a:1"]
            except coord.errors.ClusterReset:
                return False  # reported only once

        until(is_registered, "it is registered again")
        until(lambda: addresses(view.instances) == ["a:1"], "the view shows the new truth")


async def test_a_blocked_event_loop_keeps_its_registration(server: ServerProcess, prefix: bytes) -> None:
    """Leases are renewed in a thread, so an event loop that is blocked for longer than the TTL does not lose its
    instance.
    """
    reported: list[Any] = []

    async with (
        coord.aio.connect(server.endpoint, namespace=prefix) as client,
        client.register("orders", "a:1", ttl=TTL),
    ):
        with coord.connect(server.endpoint, namespace=prefix) as other:
            listener = Listener(other, "orders")
            listener.assert_received((JOINED, "a:1"))

            deadline = time.monotonic() + 3 * TTL
            # The loop is blocked for three times the TTL.
            while time.monotonic() < deadline:
                assert addresses(other.instances("orders")) == ["a:1"]
            reported.extend(listener.reported)

    assert reported == [(JOINED, "a:1")], "the instance must stay registered"


def test_closing_the_client_deregisters_its_instances(
    client: coord.Client, server: ServerProcess, prefix: bytes
) -> None:
    with coord.connect(server.endpoint, namespace=prefix) as closed_client:
        kept = closed_client.register("orders", "a:1").open()
        assert len(client.instances("orders")) == 1
    assert client.instances("orders") == ()
    with pytest.raises(coord.ClosedError):
        kept.update(weight=2)


def test_closing_the_client_ends_its_views(server: ServerProcess, prefix: bytes) -> None:
    with coord.connect(server.endpoint, namespace=prefix) as closed_client:
        view = closed_client.discover("orders")
        view.__enter__()
        changes = view.changes()

    with pytest.raises(coord.ClosedError):
        next(changes)
    with pytest.raises(coord.ClosedError):
        _ = view.instances
    view.close()


def test_a_client_can_be_closed_while_a_view_is_open(
    server: ServerProcess, prefix: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    """Regression: the view's coroutine was not stopped, so closing the client blocked until its timeout."""
    with coord.connect(server.endpoint, namespace=prefix) as client:
        client.discover("orders").__enter__()

    # This logger would report a background task that did not stop.
    assert [record for record in caplog.records if record.name == "coord.background"] == []
