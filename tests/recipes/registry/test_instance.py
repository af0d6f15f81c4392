"""The stored format of instances.

An instance is stored as JSON at "coord/services/<service>/<id>", with the name of the service percent-encoded.
`new_instance(service, address, ...)` validates the fields, and `parse_instance` returns None for a key that is not an
instance. `INSTANCE` is a valid one, with the service "s" and the ID "a".
"""

import pickle
from typing import Any

import pytest

from coord._core.model import KeyValue
from coord.errors import UsageError
from coord.recipes.registry.instance import Instance, new_instance, parse_instance, service_prefix

INSTANCE = new_instance("s", "a:1", id="a")


@pytest.mark.parametrize(
    "instance",
    [
        new_instance("orders", "10.0.0.7:80"),
        new_instance("orders/eu", "unix:///run/x", metadata={"ä": "ß\n"}, weight=0, zone="a b", id="~.-_9"),
        new_instance("%", "x"),
        new_instance("Bestellungen für Ä", "[::1]:80", weight=10**18),
        new_instance(".", "x", id="."),
        new_instance(" / ", "x"),
    ],
)
def test_encoding_round_trip(instance: Instance) -> None:
    """Unusual characters survive in every field. The parsed instance also has the revision of its key, 7, and can be
    pickled.
    """
    found = parse_instance(KeyValue(instance.key, instance._encode(), create_revision=7))
    assert found is not None
    assert found == Instance(
        instance.service, instance.id, instance.address, instance.metadata, instance.weight, instance.zone, revision=7
    )
    assert pickle.loads(pickle.dumps(found)) == found
    assert hash(found) == hash(instance)


def test_stored_format() -> None:
    instance = new_instance("orders/eu", "10.0.0.7:80", metadata={"v": "3"}, weight=2, zone="a", id="7")
    assert instance.key == b"coord/services/orders%2Feu/7"
    assert instance._encode() == b'{"address":"10.0.0.7:80","metadata":{"v":"3"},"weight":2,"zone":"a"}'


def test_no_service_prefix_contains_another() -> None:
    """Otherwise reading the service "a" would also return the instances of "a/b" or "ab". The empty name covers all
    services.
    """
    names = ["a", "a/", "a/b", "a%2Fb", "ab", "a b", "a.b"]
    prefixes = [service_prefix(name) for name in names]
    for mine in prefixes:
        assert [other for other in prefixes if other.startswith(mine)] == [mine]
    assert all(prefix.startswith(service_prefix("")) for prefix in prefixes)


@pytest.mark.parametrize(
    "field",
    [{"service": ""}, {"address": 80}, {"address": "\udc80"}, {"weight": -1}, {"metadata": {"a": 1}}, {"id": "a/b"}],
)
def test_invalid_fields(field: dict[str, Any]) -> None:
    """Each case replaces one valid field. The odd address is a lone surrogate, which cannot be encoded as UTF-8."""
    with pytest.raises(UsageError):
        new_instance(**{"service": "s", "address": "x", **field})


def test_metadata_is_copied() -> None:
    mine = {"version": "1"}
    instance = new_instance("s", "x", metadata=mine)
    mine["version"] = "2"
    assert instance.metadata == {"version": "1"}


@pytest.mark.parametrize(
    ("key", "value"),
    [
        (b"elsewhere/s/a", INSTANCE._encode()),
        (b"coord/services/s", INSTANCE._encode()),
        (b"coord/services/s/", INSTANCE._encode()),
        (b"coord/services//a", INSTANCE._encode()),
        (b"coord/services/s/a/b", INSTANCE._encode()),
        (b"coord/services/s/a b", INSTANCE._encode()),
        (b"coord/services/s/\xff", INSTANCE._encode()),
        (b"coord/services/\xff/a", INSTANCE._encode()),
        (b"coord/services/%FF/a", INSTANCE._encode()),
        (b"coord/services/%73/a", INSTANCE._encode()),  # another way to write "s"
        (INSTANCE.key, b""),
        (INSTANCE.key, b"hello"),
        (INSTANCE.key, b"7"),
        (INSTANCE.key, b"[]"),
        (INSTANCE.key, b"{}"),
        (INSTANCE.key, b'{"address":""}'),
        (INSTANCE.key, b'{"address":5}'),
        (INSTANCE.key, b'{"address":"x","weight":"many"}'),
        (INSTANCE.key, b'{"address":"x","weight":-1}'),
        (INSTANCE.key, b'{"address":"x","weight":1e400}'),
        (INSTANCE.key, b'{"address":"x","weight":NaN}'),
        (INSTANCE.key, b'{"address":"x","weight":' + b"9" * 5000 + b"}"),
        (INSTANCE.key, b'{"address":"x","metadata":[1]}'),
        (INSTANCE.key, b'{"address":"x","metadata":{"a":1}}'),
        (INSTANCE.key, b'{"address":"x","zone":null}'),
        (INSTANCE.key, b'{"address":"\\ud800"}'),
        (INSTANCE.key, b'{"address":' + b"[" * 100_000),
        (INSTANCE.key, b"\xff\xfe"),
    ],
)
@pytest.mark.usefixtures("gc_paused")
def test_invalid_values_are_no_instances(key: bytes, value: bytes) -> None:
    """The first ten cases have a valid value at a malformed key, and the others the reverse. None of them may raise."""
    assert parse_instance(KeyValue(key, value)) is None


def test_missing_and_unknown_fields_are_accepted() -> None:
    """Only the address is required, and a later version of coord may add fields such as "since"."""
    found = parse_instance(KeyValue(INSTANCE.key, b'{"address":"x","since":"2031"}'))
    assert found == Instance(service="s", id="a", address="x")
