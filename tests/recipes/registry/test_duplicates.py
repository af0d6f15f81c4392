"""Processes that register the same ID.

`register(client, port)` registers "127.0.0.1:<port>" with the ID "one", so all registrations write the same key.
`run_for` advances a simulated clock, while the given clients renew their leases and check their keys. `warned_ids` has
one entry for each logged warning that another process uses the ID.
"""

from typing import Any

import pytest

import coord
from coord._core.log_queue import log_queue
from tests.support.direct_backend import Sandbox
from tests.support.waiting import PATIENCE


def run_for(seconds: int, *clients: Any) -> None:
    """Advance the clock by single seconds, running the background work of each client."""
    for _ in range(seconds):
        clients[0].sandbox.clock.advance(1)
        for client in clients:
            client.keep()


def register(client: Any, port: int, *, shared: bool = False) -> coord.Registration:
    """Register an instance that always has the ID "one"."""
    registration = coord.Registration(client, "orders", f"127.0.0.1:{port}", id="one")
    registration._shared = shared  # as `serving` does
    return registration.open()


def warned_ids(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the ID in each warning about a shared ID."""
    log_queue.flush(PATIENCE)
    return [vars(record)["coord_id"] for record in caplog.records if "shares the id" in record.getMessage()]


def test_each_replica_warns_once_and_the_last_stays_listed(caplog: pytest.LogCaptureFixture) -> None:
    """Three live processes register the same ID with the ports 1, 2 and 3. After 12 s, each has noticed the others."""
    sandbox = Sandbox()
    clients = [sandbox.client() for _ in range(3)]
    *_, last = [register(client, port) for port, client in enumerate(clients, 1)]

    def read_key() -> Any:
        return sandbox.server.range(coord.ops.Get(last.instance.key)).first

    run_for(12, *clients)
    stored = read_key()
    assert warned_ids(caplog) == ["one"] * 3
    assert b"127.0.0.1:3" in stored.value

    # They neither warn again nor overwrite each other.
    run_for(60, *clients)
    assert warned_ids(caplog) == ["one"] * 3
    assert read_key() == stored

    last.close()
    assert read_key() is None


def test_a_restart_that_replaces_its_dead_predecessor_does_not_warn(caplog: pytest.LogCaptureFixture) -> None:
    """The first process stops renewing its lease, and its key is still there when the second registers. That is no
    conflict.
    """
    sandbox = Sandbox()
    dead = sandbox.client()
    restarted = sandbox.client()
    register(dead, port=1)
    dead.reachable = False

    registration = register(restarted, port=1)
    run_for(30, restarted)
    registration.update(weight=2)
    run_for(30, restarted)

    assert warned_ids(caplog) == []


def test_a_worker_that_hands_over_to_its_successor_does_not_warn(caplog: pytest.LogCaptureFixture) -> None:
    """Two workers of one web server share an address and an ID on purpose, and overlap for 7 s during a reload."""
    sandbox = Sandbox()
    old = sandbox.client()
    new = sandbox.client()
    leaving = register(old, port=1, shared=True)
    register(new, port=1, shared=True)

    run_for(7, old, new)  # the key is read once
    leaving.close()
    run_for(30, old, new)

    assert warned_ids(caplog) == []
