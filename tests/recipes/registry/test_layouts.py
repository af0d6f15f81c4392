"""Third-party layouts: Go's naming/endpoints, Traefik and CoreDNS.

A *layout* is the format of an instance's key and value. In Go's, the key is "<service>/<id>", the ID defaults to the
address, and the value has only an address and metadata. It has no state, so an unhealthy instance is not stored at all.
`go_instance` makes an instance of "orders" at "a:1", and `parsed` reads a value, or returns None if it is invalid.

In the tests of registrations, `client.stored` lists the stored addresses, and `settle` waits until the latest change is
stored. Health checks never run, so a registration with a `Check` is unhealthy until the test calls `_set_healthy`.
"""

import json
from typing import Any

import pytest

import coord
from coord._core.coroutines import run_blocking
from coord._core.model import KeyValue
from coord.errors import ClosedError, UsageError
from coord.recipes._blocking.registry.discover import View
from coord.recipes.registry.discover import async_instances
from coord.recipes.registry.health import Check
from coord.recipes.registry.instance import Instance, new_instance, parse_instance, service_prefix
from coord.recipes.registry.listening import id_of_address
from tests.recipes.clients import Client as IdleClient
from tests.support.direct_backend import DirectBackend, Sandbox, registration_of


def go_instance(address: str = "a:1", **fields: Any) -> Instance:
    """Return an instance of "orders" in Go's layout."""
    return new_instance("orders", address, layout="go", **fields)


def parsed(value: bytes | str, key: bytes = b"orders/a:1") -> Instance | None:
    """Parse a stored value in Go's layout."""
    value = value.encode() if isinstance(value, str) else value
    return parse_instance(KeyValue(key, value, create_revision=7, mod_revision=7, version=1), "orders", "go")


def test_the_stored_value_equals_gos() -> None:
    """Produced by json.Marshal of ``struct { Op uint8; Addr string; Metadata interface{} }``."""
    assert go_instance().key == b"orders/a:1"
    assert go_instance()._encode() == b'{"Op":0,"Addr":"a:1","Metadata":null}'
    assert (
        go_instance(metadata={"z": "ü", "a": "1"})._encode()
        == r'{"Op":0,"Addr":"a:1","Metadata":"{\"a\":\"1\",\"z\":\"ü\"}"}'.encode()
    )
    assert go_instance(id="x/y").key == b"orders/x/y"


@pytest.mark.parametrize(
    ("metadata", "shown"),
    [
        (None, {}),
        ({}, {}),
        (
            {"weight": 3, "up": True, "zone": "a", "more": [1, "x"]},
            {"weight": "3", "up": "true", "zone": "a", "more": '[1,"x"]'},
        ),
        ("v1", {"Metadata": "v1"}),
        (7, {"Metadata": "7"}),
    ],
)
def test_metadata_of_any_type(metadata: Any, shown: dict[str, str]) -> None:
    """Go allows any JSON as metadata, but coord's is a dict of strings. Other values are shown as their JSON text."""
    found = parsed(json.dumps({"Op": 0, "Addr": "a:1", "Metadata": metadata}))
    assert found is not None
    assert found.metadata == shown


def test_a_value_of_another_version() -> None:
    """Only "Addr" is required, and unknown fields are ignored."""
    found = parsed('{"Addr":"a:1","ServerName":"x"}')
    assert found is not None
    assert found.address == "a:1"
    assert found.metadata == {}


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"?",
        b"[]",
        b"7",
        b"null",
        b"{}",
        b'{"Op":1,"Addr":"a:1"}',
        b'{"Addr":7}',
        b'{"Addr":""}',
        b"\xff",
        b"[" * 9999,
    ],
)
@pytest.mark.usefixtures("gc_paused")
def test_invalid_endpoints(value: bytes) -> None:
    """The values are malformed, lack a usable address, or have "Op":1, which in Go means a deletion."""
    assert parsed(value) is None

    # A valid value is also ignored if the ID in its key is empty or not UTF-8.
    assert parsed(b'{"Addr":"a:1"}', key=b"orders/") is None
    assert parsed(b'{"Addr":"a:1"}', key=b"orders/\xff") is None


def test_a_key_may_belong_to_a_longer_service_name() -> None:
    """Go's layout does not escape slashes, so "a/b/c" is both the instance "b/c" of "a" and the
    instance "c" of "a/b".
    """
    item = KeyValue(b"a/b/c", b'{"Addr":"x"}', create_revision=1, mod_revision=1, version=1)
    found = [parse_instance(item, service, "go") for service in ("a", "a/b")]
    assert [(instance.service, instance.id, instance.key) for instance in found if instance] == [
        ("a", "b/c", b"a/b/c"),
        ("a/b", "c", b"a/b/c"),
    ]


@pytest.mark.parametrize("fields", [{"weight": 2}, {"weight": 0}, {"zone": "a"}, {"id": 7}, {"id": "\udc80"}])
def test_fields_that_the_layout_cannot_store(fields: Any) -> None:
    """Go's layout has no weight and no zone, and an ID must be a str that can be encoded as UTF-8."""
    with pytest.raises(UsageError):
        go_instance(**fields)


@pytest.mark.parametrize(
    ("service", "layout"), [("", "go"), ("coord/x", "go"), ("\udc80", "go"), ("s", "java"), ("s", None)]
)
def test_invalid_services_and_layouts(service: str, layout: Any) -> None:
    """In Go's layout, the name is the key's prefix, so it cannot be empty or below "coord/". The last two layouts do
    not exist.
    """
    with pytest.raises(UsageError):
        service_prefix(service, layout)
    with pytest.raises(UsageError):
        View(DirectBackend(Sandbox(), number=1), service, layout=layout)


# --- Traefik and CoreDNS


@pytest.mark.parametrize(
    ("layout", "name", "address", "key", "value"),
    [
        ("traefik", "42", "a:1", "traefik/http/services/orders/loadBalancer/servers/42/url", "http://a:1"),
        ("traefik", "0", "h2c://a:1", "traefik/http/services/orders/loadBalancer/servers/0/url", "h2c://a:1"),
        ("skydns", "x1", "a:1", "/skydns/internal/coord/orders/x1", '{"host":"a","port":1,"ttl":5}'),
        ("skydns", "x1", "[::1]:80", "/skydns/internal/coord/orders/x1", '{"host":"::1","port":80,"ttl":5}'),
    ],
)
def test_what_traefik_and_coredns_read(layout: Any, name: str, address: str, key: str, value: str) -> None:
    instance = new_instance("orders", address, layout=layout, id=name)
    assert instance.key.decode() == key
    assert instance._encode().decode() == value
    assert (
        parse_instance(
            KeyValue(instance.key, instance._encode(), create_revision=0, mod_revision=0, version=1), "orders", layout
        )
        == instance
    )


@pytest.mark.parametrize("layout", ["traefik", "skydns"])
@pytest.mark.parametrize(
    "fields",
    [{"metadata": {"a": "b"}}, {"weight": 2}, {"zone": "a"}, {"id": "A"}, {"service": "a/b"}, {"service": "Orders"}],
)
def test_fields_that_traefik_and_coredns_cannot_read_are_refused(layout: Any, fields: Any) -> None:
    """These layouts have no metadata, weight or zone, and their names cannot contain capitals or slashes."""
    # Without such a field, the same arguments are accepted, and each instance gets an ID of its own.
    assert new_instance("orders", "a:1", layout=layout).id != new_instance("orders", "a:1", layout=layout).id
    with pytest.raises(UsageError):
        new_instance(**{"service": "orders", "address": "a:1", "layout": layout, **fields})


@pytest.mark.parametrize("address", ["a", "a:b", ":1"])
def test_coredns_needs_a_port(address: str) -> None:
    with pytest.raises(UsageError, match="needs an address with a port"):
        new_instance("orders", address, layout="skydns")


@pytest.mark.parametrize("key", ["/skydns/internal/coord/orders/a/b", "/skydns/internal/coord/orders/"])
def test_other_keys_below_a_service(key: str) -> None:
    """The value is valid, but an instance's key has exactly one segment after the service's name."""
    assert (
        parse_instance(
            KeyValue(key.encode(), b'{"host":"a","port":1}', create_revision=1, mod_revision=1, version=1),
            "orders",
            "skydns",
        )
        is None
    )


# --- registered


class Client(IdleClient):
    """A client whose background tasks never run."""

    def __init__(self) -> None:
        super().__init__(Sandbox(), 1)

    @property
    def stored(self) -> list[str]:
        self.keep()  # writes what is pending
        return [
            instance.address for instance in run_blocking(async_instances(self, "orders", layout="go", timeout=5.0))
        ]


def test_closing_stores_no_leaving_state() -> None:
    """coord's own layout marks an instance as leaving before it is deleted. `seen` collects every value that is written
    here.
    """
    client = Client()
    seen: list[bytes] = []
    client.sandbox.server.listeners.append(lambda _, events: seen.extend(event.item.value for event in events))

    with registration_of(client, go_instance(), ttl=10).settle() as registration:
        assert client.stored == ["a:1"]

        with pytest.raises(UsageError):
            registration.update(weight=3)

        registration.update(address="b:1")
        assert client.stored == ["b:1"]

    assert client.stored == []

    # Two values and the deletion, with no "leaving" state in between.
    assert seen == [go_instance()._encode(), go_instance("b:1")._encode(), b""]


def test_an_unhealthy_instance_is_not_stored() -> None:
    client = Client()
    registration = registration_of(
        client, go_instance(), ttl=10, check=Check(bool, every=10.0, timeout=5.0, failures=1)
    ).settle()

    # It is unhealthy until its first check has passed.
    assert client.stored == []
    assert registration.update(address="b:1").address == "b:1"
    assert client.stored == []

    registration._set_healthy(True)
    registration.settle()
    assert client.stored == ["b:1"]

    registration._set_healthy(False)
    assert client.stored == []
    registration.settle()

    registration._set_healthy(True)
    assert client.stored == ["b:1"]

    # A check that passes after the registration was closed must not store it again.
    registration.close()
    registration._set_healthy(True)
    assert client.stored == []
    with pytest.raises(ClosedError):
        registration.settle()


def test_settle_returns_if_the_instance_becomes_unhealthy() -> None:
    """Becoming unhealthy withdraws the key that `settle` is waiting for. It must then return, instead of raising
    `ClosedError` as it does when `close` withdraws the key. `client.while_waiting` holds what happens during the wait.
    """
    client = Client()
    registration = registration_of(
        client, go_instance(), ttl=10, check=Check(bool, every=10.0, timeout=5.0, failures=1)
    ).settle()

    # The write cannot succeed, and the instance becomes unhealthy while `settle` waits for it.
    client.reachable = False
    registration._set_healthy(True)
    client.while_waiting.append(lambda: registration._set_healthy(False))
    registration.settle()

    # Closing during the wait is an error, in contrast.
    client.while_waiting.append(registration.close)
    registration._set_healthy(True)
    with pytest.raises(ClosedError):
        registration.settle()


def test_an_id_that_was_registered_again_meanwhile(caplog: pytest.LogCaptureFixture) -> None:
    """The first registration cannot store its key when it becomes healthy, and logs that. Closing it must spare the
    other's key.
    """
    client = Client()
    registration = registration_of(
        client, go_instance(), ttl=10, check=Check(bool, every=10.0, timeout=5.0, failures=1)
    ).settle()

    # While the first registration is unhealthy and not stored, a second one takes its ID.
    other = registration_of(client, go_instance(metadata={"v": "other"}), ttl=10).settle()
    registration._set_healthy(True)
    assert "could not be registered again" in caplog.text

    registration.close()
    assert client.stored == ["a:1"]

    other.close()
    assert client.stored == []


@pytest.mark.parametrize("metadata", [{"version": "2", "ü": '"'}, {"Metadata": '{"a":"1"}'}])
def test_metadata_survives_gos_layout(metadata: dict[str, str]) -> None:
    assert parsed(go_instance(metadata=metadata)._encode()).metadata == metadata


@pytest.mark.parametrize("text", ["plain", "{}", '{"a":1}', '{"a": "1"}', r'{"a":"\ud800"}', "[" * 100_000], ids=len)
def test_other_text_in_gos_metadata_stays_text(text: str) -> None:
    assert parsed(json.dumps({"Addr": "a:1", "Metadata": text})).metadata == {"Metadata": text}


@pytest.mark.parametrize(
    ("layout", "service", "key", "value", "address", "metadata"),
    [
        ("go", "a", "a/h:1", '{"Op":0,"Addr":"h:1","Metadata":{"v":"2"}}', "h:1", {"v": "2"}),
        ("traefik", "7", "traefik/http/services/7/loadBalancer/servers/1/url", "http://h:None", "h:None", {}),
        ("skydns", "any", "/skydns/internal/coord/any/" + "a" * 64, '{"host":"h","port":0,"ttl":5}', "h:0", {}),
    ],
    ids=["go", "traefik", "skydns"],
)
def test_what_release_1_12_registered_is_listed(layout, service, key, value, address, metadata, coord_client) -> None:
    coord_client.put(key, value)
    [instance] = coord_client.instances(service, layout=layout)
    assert (instance.address, instance.metadata) == (address, metadata)


@pytest.mark.parametrize("layout", ["traefik", "skydns"])
@pytest.mark.parametrize(
    "address", ["h:None", "h:${PORT}", "h:80 ", " h:80", "h:", "h:65536", "a b:80", "[::1:80/", "h:80/%zz", "a..b:80"]
)
def test_a_malformed_address_is_refused(layout: Any, address: str, coord_client) -> None:
    with pytest.raises(UsageError, match=r"10\.0\.0\.7:8080"):
        coord_client.register("orders", address, layout=layout)

    with coord_client.register("orders", "h:80", layout=layout) as registration:
        with pytest.raises(UsageError, match=r"10\.0\.0\.7:8080"):
            registration.update(address=address)
        assert coord_client.instances("orders", layout=layout)[0].address == "h:80"


@pytest.mark.parametrize(
    ("layout", "addresses"),
    [
        ("traefik", ["web", "my_web.:80", "[::1]:80", "h2c://127.0.0.1:80", "https://ann:a%20b@web/shop?a=1"]),
        ("skydns", ["my_web.:80", "[::1]:80", "127.0.0.1:65535"]),
    ],
)
def test_well_formed_addresses_are_registered(layout: Any, addresses: list[str], coord_client) -> None:
    for address in addresses:
        with coord_client.register("orders", address, layout=layout):
            assert coord_client.instances("orders", layout=layout)[0].address == address


@pytest.mark.parametrize(
    ("layout", "service", "name"),
    [
        ("traefik", "7", "1"),
        ("skydns", "any", "a"),
        ("skydns", "a", "any"),
        ("skydns", "a" * 64, "a"),
        ("skydns", "a", "a" * 64),
    ],
)
def test_a_name_that_means_something_else_is_refused(layout: Any, service: str, name: str, coord_client) -> None:
    with pytest.raises(UsageError, match=r"Traefik|CoreDNS"):
        coord_client.register(service, "h:80", layout=layout, id=name)


def test_the_id_of_a_server_fits_into_a_dns_label(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "h" * 60)
    assert len(id_of_address("web:80", "skydns")) <= 63


@pytest.mark.parametrize(
    ("layout", "readable", "unreadable"),
    [
        ("traefik", ["shop/", "shop"], ["/shop/", "/shop", "a//"]),
        ("skydns", ["/shop"], ["shop/", "/shop/", "shop", "/"]),
    ],
)
def test_a_namespace_that_the_reader_cannot_reach_is_refused(layout: Any, readable, unreadable) -> None:
    for namespace in readable:
        with coord.connect("memory://", namespace=namespace) as client, client.register("a", "h:80", layout=layout):
            assert client.instances("a", layout=layout)

    for namespace in unreadable:
        with coord.connect("memory://", namespace=namespace) as client, pytest.raises(UsageError, match="namespace"):
            client.register("a", "h:80", layout=layout)
