"""The stored format of instances."""

from __future__ import annotations

import pickle
from typing import Any

import pytest

from coord._core.model import KeyValue
from coord.errors import UsageError
from coord.recipes.registry.instance import Instance, new_instance, parse_instance, service_prefix

A = new_instance("s", "a:1", id="a")


@pytest.mark.parametrize(
    "made",
    [
        new_instance("orders", "10.0.0.7:80"),
        new_instance("orders/eu", "unix:///run/x", metadata={"ä": "ß\n"}, weight=0, zone="a b", id="~.-_9"),
        new_instance("%", "x"),
        new_instance("Bestellungen für Ä", "[::1]:80", weight=10**18),
        new_instance(".", "x", id="."),
        new_instance(" / ", "x"),
    ],
)
def test_encoding_round_trip(made: Instance) -> None:
    found = parse_instance(KeyValue(made.key, made._encode(), create_revision=7))
    assert found is not None
    assert found == Instance(made.service, made.id, made.address, made.metadata, made.weight, made.zone, 7)
    assert pickle.loads(pickle.dumps(found)) == found
    assert hash(found) == hash(made)


def test_stored_format() -> None:
    made = new_instance("orders/eu", "10.0.0.7:80", metadata={"v": "3"}, weight=2, zone="a", id="7")
    assert made.key == b"coord/services/orders%2Feu/7"
    assert made._encode() == b'{"address":"10.0.0.7:80","metadata":{"v":"3"},"weight":2,"zone":"a"}'


def test_no_service_prefix_contains_another() -> None:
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
    with pytest.raises(UsageError):
        new_instance(**{"service": "s", "address": "x", **field})


def test_metadata_is_copied() -> None:
    mine = {"version": "1"}
    made = new_instance("s", "x", metadata=mine)
    mine["version"] = "2"
    assert made.metadata == {"version": "1"}


@pytest.mark.parametrize(
    ("key", "value"),
    [
        (b"elsewhere/s/a", A._encode()),
        (b"coord/services/s", A._encode()),
        (b"coord/services/s/", A._encode()),
        (b"coord/services//a", A._encode()),
        (b"coord/services/s/a/b", A._encode()),
        (b"coord/services/s/a b", A._encode()),
        (b"coord/services/s/\xff", A._encode()),
        (b"coord/services/\xff/a", A._encode()),
        (b"coord/services/%FF/a", A._encode()),
        (b"coord/services/%73/a", A._encode()),  # another way to write "s"
        (A.key, b""),
        (A.key, b"hello"),
        (A.key, b"7"),
        (A.key, b"[]"),
        (A.key, b"{}"),
        (A.key, b'{"address":""}'),
        (A.key, b'{"address":5}'),
        (A.key, b'{"address":"x","weight":"many"}'),
        (A.key, b'{"address":"x","weight":-1}'),
        (A.key, b'{"address":"x","weight":1e400}'),
        (A.key, b'{"address":"x","weight":NaN}'),
        (A.key, b'{"address":"x","weight":' + b"9" * 5000 + b"}"),
        (A.key, b'{"address":"x","metadata":[1]}'),
        (A.key, b'{"address":"x","metadata":{"a":1}}'),
        (A.key, b'{"address":"x","zone":null}'),
        (A.key, b'{"address":"\\ud800"}'),
        (A.key, b'{"address":' + b"[" * 100_000),
        (A.key, b"\xff\xfe"),
    ],
)
def test_invalid_values_are_no_instances(key: bytes, value: bytes) -> None:
    assert parse_instance(KeyValue(key, value)) is None


def test_missing_and_unknown_fields_are_accepted() -> None:
    found = parse_instance(KeyValue(A.key, b'{"address":"x","since":"2031"}'))
    assert found == Instance("s", "a", "x")
