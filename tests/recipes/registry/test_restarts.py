"""What a view shows when instances exit or restart, and when the store loses its data.

`Sandbox` is an in-process server with a simulated clock. `store(sandbox, id, address)` writes an instance of the
service "s" directly, and `register` does so through a new client. Views have no thread here: `picked_ids(view)` first
delivers the pending events, and then returns the IDs that ten picks yield.
"""

from typing import Any

import pytest

from coord.errors import NoInstances
from coord.ops import Delete, Txn
from coord.recipes._blocking.registry.discover import View
from coord.recipes._blocking.registry.register import Registration
from coord.recipes.registry.addresses import AddressIndex
from coord.recipes.registry.instance import LEAVING, UNHEALTHY, new_instance
from tests.recipes.clients import Client
from tests.recipes.registry.stepped import addresses, catch_up, register
from tests.support.direct_backend import Sandbox, registration_of


def store(sandbox: Sandbox, name: str, address: str, **fields: Any) -> None:
    """Write an instance directly to the store."""
    instance = new_instance("s", address, id=name, **fields)
    sandbox.server.put(instance.key, instance._encode())


def picked_ids(view: View) -> set[str]:
    """Let the view receive its events, and return the IDs that it picks."""
    for _ in range(3):
        catch_up(view)
    try:
        return {view.pick().id for _ in range(10)}
    except NoInstances:
        return set()


def test_the_newest_registration_decides_for_its_address() -> None:
    """A process has restarted at the same address, and its old key has not expired yet. Only the new process is
    listening there, so the old instance must not be picked, even by the view `tagged`, whose filter matches only the
    old one.
    """
    sandbox = Sandbox()
    store(sandbox, "old", "a:1", metadata={"v": "1"})
    with View(Client(sandbox), "s") as view, View(Client(sandbox), "s", tags={"v": "1"}) as tagged:
        # A newer instance at the same address hides the old one, even while it is unhealthy.
        store(sandbox, "new", "a:1", state=UNHEALTHY)
        assert picked_ids(view) == picked_ids(tagged) == set()
        assert [(instance.id, instance.available) for instance in view.registered] == [("old", False), ("new", False)]

        # An update does not make the old one newer.
        store(sandbox, "new", "a:1")
        store(sandbox, "old", "a:1", metadata={"v": "1"}, weight=2)
        assert picked_ids(view) == {"new"}
        assert picked_ids(tagged) == set()

        # The old one counts again once the new one leaves.
        store(sandbox, "new", "a:1", state=LEAVING)
        assert picked_ids(view) == picked_ids(tagged) == {"old"}


def test_panic_mode_is_off_by_default_and_spares_a_reused_address() -> None:
    """In panic mode, a view keeps picking instances that have all vanished together. It must not do so for "a", whose
    address now belongs to an unhealthy instance.
    """
    sandbox = Sandbox()
    for name in "abc":
        store(sandbox, name, f"{name}:1")
    with View(Client(sandbox), "s") as view, View(Client(sandbox), "s", panic_threshold=0.5) as panicking:
        # All keys vanish, and a new instance takes the address of "a".
        sandbox.server.txn(Txn(then=(Delete(b"coord/services/", b"coord/services0"),)))
        store(sandbox, "new", "a:1", state=UNHEALTHY)

        assert picked_ids(view) == set()
        assert picked_ids(panicking) == {"b", "c"}


def test_instances_whose_clients_shut_down_have_deregistered() -> None:
    """Three instances that merely vanished would start panic mode, and still be picked. These must count as having
    left.
    """
    sandbox = Sandbox()
    registrations = [register(sandbox, f"{name}:1") for name in "abc"]
    with View(Client(sandbox), "s", panic_threshold=0.5) as view:
        # The clients shut down without closing their registrations.
        for client in sandbox.clients:
            client.keeper.close(client.now() + 1)
            client.keep()

        assert picked_ids(view) == set()
        assert view.instances == ()
    assert not any(registration.closed for registration in registrations)


def test_a_view_keeps_each_instance_for_its_ttl_after_data_loss() -> None:
    """After a reset of the cluster, the instances are probably alive, and need up to their TTL to register again."""
    sandbox = Sandbox()
    for name, ttl in (("a", 10), ("b", 10), ("c", 10), ("d", 30)):
        registration_of(Client(sandbox, number=ord(name)), new_instance("s", f"{name}:1", id=name), ttl=ttl)

    client = Client(sandbox)
    with View(client, "s") as view:
        # The store loses its data.
        sandbox.server.txn(Txn(then=(Delete(b"coord/services/", b"coord/services0"),)))
        client.cluster_reset_at = client.now()
        assert picked_ids(view) == set("abcd")

        # "a" registers again, and another instance takes the address of "b".
        store(sandbox, "a", "a:1")
        store(sandbox, "x", "b:1", state=UNHEALTHY)
        assert picked_ids(view) == set("acd")

        # The TTL of "c" passes, and then that of "d".
        sandbox.clock.advance(10)
        assert picked_ids(view) == set("ad")
        sandbox.clock.advance(20)
        assert picked_ids(view) == {"a"}
        assert addresses(view) == ["a:1", "b:1"]


def test_defaults_fit_the_other_arguments() -> None:
    sandbox = Sandbox()

    # A check's timeout must not exceed its period, so this would raise if the usual default of 5 s applied.
    Registration(Client(sandbox), "s", "a:1", check=bool, check_every=2).close()

    store(sandbox, "near", "a:1", zone="z")
    store(sandbox, "far", "b:1")
    with View(Client(sandbox), "s", zone="z") as view:  # a zone selects the strategy "zone_first"
        assert picked_ids(view) == {"near"}


def test_nothing_is_kept_of_an_address_without_instances() -> None:
    """Each rollout brings new addresses, so a view would otherwise grow forever."""
    instance = new_instance("s", "a:1", id="a")
    index = AddressIndex()

    index.update({instance.key: instance})
    index.update({instance.key: None})

    assert vars(index) == vars(AddressIndex())


@pytest.mark.parametrize(
    ("outage", "last_state", "is_kept"), [(True, "up", True), (False, "up", False), (True, LEAVING, False)]
)
def test_an_instance_that_expires_after_an_outage_has_its_ttl_to_return(
    monkeypatch: pytest.MonkeyPatch, outage: bool, last_state: str, is_kept: bool
) -> None:
    """A frozen etcd expires the leases when it continues. The shards of such an instance are gone all the same."""
    sandbox = Sandbox()
    client = Client(sandbox, 1)
    sandbox.clients.append(client)
    store(sandbox, "a", "a:1", shards=(0,), _shard_count=1)

    with View(client, "s") as view:
        ended_at = client.now() - (0 if outage else 10)
        monkeypatch.setattr(Client, "outage_ended_at", ended_at)
        store(sandbox, "a", "a:1", shards=(0,), _shard_count=1, state=last_state)
        sandbox.server.txn(Txn(then=(Delete(b"coord/services/s/a"),)))

        assert picked_ids(view) == ({"a"} if is_kept else set())
        with pytest.raises(NoInstances):
            view.pick(shard="acme", timeout=0)
        for _ in range(10):  # each takes a second
            catch_up(view)
        assert picked_ids(view) == set()


def test_an_address_is_held_while_it_is_registered_and_for_a_minute_after_it_has_expired() -> None:
    """gRPC channels and `coord render` fall back on these addresses. Only the first one is available."""
    sandbox = Sandbox()
    client = Client(sandbox, 1)
    sandbox.clients.append(client)
    for name in ("up", "sick", "expired", "left", "drained", "restarted"):
        store(sandbox, name, f"{name}:1")

    with View(client, "s") as view:
        store(sandbox, "sick", "sick:1", state=UNHEALTHY)
        store(sandbox, "left", "left:1", state=LEAVING)
        for name in (b"expired", b"left", b"drained", b"restarted"):
            sandbox.server.txn(Txn(then=(Delete(b"coord/services/s/" + name),)))
        sandbox.server.put(b"coord/services/s/!drain/drained", b"")
        store(sandbox, "successor", "restarted:1", state=LEAVING)
        for _ in range(9):
            catch_up(view)

        assert [instance.id for instance in view.instances] == ["up"]
        assert [instance.id for instance in view.registered] == ["up", "sick"]
        assert {address for _, address in view._mirror.held_addresses()} == {"up:1", "sick:1", "expired:1"}
        for _ in range(60):  # each takes a second
            catch_up(view)
        assert {address for _, address in view._mirror.held_addresses()} == {"up:1", "sick:1"}
