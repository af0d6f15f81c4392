"""The stored format of instances, and the state that results from events."""

from __future__ import annotations

import logging
import pickle
from collections.abc import Callable
from typing import Any

import pytest

from coord._core.coroutines import run_blocking
from coord._core.model import EventKind, KeyValue, WatchEvent
from coord.errors import CallTimeout, ClosedError, HistoryLost, PermissionDenied, Unavailable, UsageError
from coord.ops import Delete, Put, Txn
from coord.recipes._base.roster import ChangeKind
from coord.recipes.registry.discover import NO_INSTANCES, Change, InstanceFollower, PanicMode, Roster, Seen, differences
from coord.recipes.registry.register import Instance, new_instance, parse_instance, service_prefix
from tests.support.direct_backend import DirectBackend, Place

JOINED, UPDATED, LEFT = ChangeKind.JOINED, ChangeKind.UPDATED, ChangeKind.LEFT


def stored(instance: Instance, revision: int, value: bytes | None = None) -> KeyValue:
    data = instance._encode() if value is None else value
    return KeyValue(instance.key, data, create_revision=revision, mod_revision=revision)


def put(instance: Instance, revision: int, value: bytes | None = None) -> WatchEvent:
    return WatchEvent(EventKind.PUT, stored(instance, revision, value))


def gone(instance: Instance, revision: int) -> WatchEvent:
    return WatchEvent(EventKind.DELETE, KeyValue(instance.key, mod_revision=revision))


def told(changes: list[Change]) -> list[tuple[ChangeKind, str]]:
    return [(change.kind, change.instance.id) for change in changes]


A = new_instance("s", "a:1", id="a")
B = new_instance("s", "b:1", id="b")


# --- what is stored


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


def test_random_ids_are_unique() -> None:
    assert len({new_instance("s", "x").id for _ in range(100)}) == 100


@pytest.mark.parametrize(
    ("make", "says"),
    [
        (lambda: new_instance("", "x"), "name of a service is empty"),
        (lambda: new_instance("s", ""), "address is empty"),
        (lambda: new_instance("s", 8080), "address is text, not 8080"),  # type: ignore[arg-type]  # the mistake
        (lambda: new_instance(b"s", "x"), "text, not b's'"),  # type: ignore[arg-type]  # the mistake
        (lambda: new_instance("s", "x", weight=-1), "must be an integer"),
        (lambda: new_instance("s", "x", weight=1.5), "must be an integer"),  # type: ignore[arg-type]  # the mistake
        (lambda: new_instance("s", "x", weight=True), "must be an integer"),
        (lambda: new_instance("s", "x", zone=None), "zone is text"),  # type: ignore[arg-type]  # the mistake
        (lambda: new_instance("s", "x", metadata={"backend": 80}), "metadata must map text to text"),  # type: ignore[dict-item]  # the mistake
        (lambda: new_instance("s", "x", metadata=["a"]), "metadata must map"),  # type: ignore[arg-type]  # the mistake
        (lambda: new_instance("s", "x", id="a/b"), "an id has"),
        (lambda: new_instance("s", "x", id=""), "an id has"),
        (lambda: new_instance("s", "x", id="x" * 129), "an id has"),
        (lambda: new_instance("s", "x", id=7), "an id has"),  # type: ignore[arg-type]  # the mistake
        (lambda: new_instance("s", "\udc80"), "UTF-8"),
        (lambda: new_instance("\udc80", "x"), "UTF-8"),
        (lambda: service_prefix(5), "text, not 5"),  # type: ignore[arg-type]  # the mistake
    ],
)
def test_invalid_fields(make: Callable[[], Any], says: str) -> None:
    with pytest.raises(UsageError, match=says):
        make()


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


# --- what events make of it


def test_events_give_the_state() -> None:
    roster = Roster()
    assert told(roster.replace([stored(A, 2)], 5)) == [(JOINED, "a")]
    assert told(roster.apply([put(B, 6)], 6)) == [(JOINED, "b")]
    moved = Instance("s", "a", "a:2")
    assert told(roster.apply([put(moved, 7)], 7)) == [(UPDATED, "a")]
    assert roster.seen.instances == (Instance("s", "b", "b:1", revision=6), Instance("s", "a", "a:2", revision=7))
    assert told(roster.apply([gone(B, 8)], 8)) == [(LEFT, "b")]
    assert told(roster.apply([gone(B, 9)], 9)) == []
    assert roster.seen.revision == 9


def test_all_events_of_a_revision_give_one_state() -> None:
    roster = Roster()
    roster.replace([stored(A, 2)], 2)
    before = roster.seen
    assert told(roster.apply([gone(A, 3), put(B, 3)], 3)) == [(LEFT, "a"), (JOINED, "b")]
    assert list(before.known) == [A.key], "who looked before sees what was then"
    assert [each.id for each in roster.seen.instances] == ["b"]


def test_a_new_lease_is_no_change() -> None:
    roster = Roster()
    roster.replace([stored(A, 2)], 2)
    assert roster.apply([put(A, 9)], 9) == []
    assert roster.seen.instances[0].revision == 9


def test_reading_again_gives_the_difference() -> None:
    roster = Roster()
    roster.replace([stored(A, 2), stored(B, 3)], 3)
    c = new_instance("s", "c:1", id="c")
    moved = Instance("s", "b", "b:2")
    assert told(roster.replace([stored(moved, 3), stored(c, 8)], 9)) == [(LEFT, "a"), (UPDATED, "b"), (JOINED, "c")]


def test_an_instance_overwritten_with_something_else_has_left() -> None:
    roster = Roster()
    roster.replace([stored(A, 2)], 2)
    assert told(roster.apply([put(A, 3, b"broken")], 3)) == [(LEFT, "a")]


def test_an_invalid_key_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING, logger="coord.registry")
    roster = Roster()
    stranger = KeyValue(b"coord/services/s/!", b"?")
    roster.replace([stranger, stored(A, 2)], 2)
    roster.apply([WatchEvent(EventKind.PUT, stranger)], 3)
    roster.replace([stranger], 4)
    assert [record.getMessage() for record in caplog.records] == [
        "ignoring key b'coord/services/s/!': it is below the key of a service, but holds no instance"
    ]


def test_differences_of_states() -> None:
    assert differences(NO_INSTANCES, NO_INSTANCES) == []
    state = Seen({A.key: A}, 4)
    assert differences(NO_INSTANCES, state) == [Change(JOINED, A, 4)]
    assert differences(state, Seen({}, 6)) == [Change(LEFT, A, 6)]


# --- following


def register(place: Place, *instances: Instance) -> None:
    for each in instances:
        place.server.txn(Txn(then=(Put(each.key, each._encode()),)))


def leave(place: Place, instance: Instance) -> None:
    place.server.txn(Txn(then=(Delete(instance.key),)))


def following(place: Place) -> tuple[DirectBackend, InstanceFollower]:
    client = place.client()
    return client, InstanceFollower(client, "s")


def step(follower: InstanceFollower, deadline: float | None = None) -> list[tuple[ChangeKind, str]]:
    return told(run_blocking(follower.next(deadline)))


def test_the_first_changes_are_the_existing_instances() -> None:
    place = Place()
    register(place, A, new_instance("s2", "x", id="other"))
    _, follower = following(place)
    assert step(follower) == [(JOINED, "a")]
    register(place, B)
    leave(place, A)
    assert step(follower) == [(JOINED, "b")]
    assert step(follower) == [(LEFT, "a")]


def test_an_empty_service_is_reported_once() -> None:
    place = Place()
    client, follower = following(place)
    assert step(follower) == []
    client.while_waiting.append(lambda: register(place, A))
    assert step(follower) == [(JOINED, "a")]


def test_services_with_a_common_prefix_are_separate() -> None:
    place = Place()
    register(place, new_instance("s/x", "x", id="1"), new_instance("sx", "x", id="2"), A)
    assert step(following(place)[1]) == [(JOINED, "a")]
    assert len(step(InstanceFollower(place.client(), ""))) == 3


def test_changes_between_the_read_and_the_watch_are_seen() -> None:
    place = Place()
    _, follower = following(place)
    plain = place.server.range

    def range_(request: Any) -> Any:
        found = plain(request)
        register(place, A)
        return found

    place.server.range = range_  # type: ignore[method-assign]  # somebody registers at this very moment
    assert step(follower) == []
    assert step(follower) == [(JOINED, "a")]


def test_after_a_compaction_the_difference_is_reported() -> None:
    place = Place()
    register(place, A)
    _, follower = following(place)
    step(follower)
    register(place, B)
    leave(place, A)
    place.server.compact()
    assert step(follower) == [(LEFT, "a"), (JOINED, "b")]
    register(place, A)
    assert step(follower) == [(JOINED, "a")]


def test_a_restored_cluster_is_read_again(caplog: pytest.LogCaptureFixture) -> None:
    place = Place()
    register(place, A)
    client, follower = following(place)
    step(follower)
    leave(place, A)
    assert step(follower) == [(LEFT, "a")]
    (watcher,) = client.hub.watchers.values()
    watcher.inbox.fail(HistoryLost("another cluster answers"))
    client.hub.watchers.clear()
    register(place, B)
    assert not follower.roster.seen.known
    assert step(follower) == [(JOINED, "b")]
    assert "reading the registered instances again" in caplog.text


def test_an_unreachable_server_is_retried() -> None:
    place = Place()
    register(place, A)
    client, follower = following(place)
    client.troubles += [Unavailable("down"), CallTimeout("slow"), Unavailable("down")]
    before = client.now()
    assert step(follower) == [(JOINED, "a")]
    assert client.now() > before


def test_following_has_a_deadline() -> None:
    place = Place()
    client, follower = following(place)
    client.troubles += [Unavailable("down")] * 9
    with pytest.raises(CallTimeout) as caught:
        step(follower, client.now() + 2.0)
    assert isinstance(caught.value.__cause__, Unavailable)
    client.troubles.clear()
    step(follower, client.now() + 2.0)
    with pytest.raises(CallTimeout):
        step(follower, client.now() + 2.0)


def test_a_refused_read_is_an_error() -> None:
    client, follower = following(Place())
    client.troubles.append(PermissionDenied("no", code=7, text="no"))
    with pytest.raises(PermissionDenied):
        step(follower)


def test_closing_ends_the_watch() -> None:
    place = Place()
    client, follower = following(place)
    step(follower)
    register(place, A)
    step(follower)
    assert len(client.hub.watchers) == 1
    follower.close()
    follower.close()
    assert not client.hub.watchers
    client.troubles.append(ClosedError("closed"))
    with pytest.raises(ClosedError):
        step(follower)
    assert not client.hub.watchers


# --- tags


def test_only_instances_with_all_tags_are_shown() -> None:
    roster = Roster(tags={"v": "3", "x": "y"})
    both, one = ({"v": "3", "x": "y", "more": ""}, {"v": "3"})
    first, second = (new_instance("s", "a", id=name, metadata=both) for name in "ab")
    other = new_instance("s", "a", id="b", metadata=one)
    assert told(roster.replace([stored(first, 2), stored(other, 3)], 3)) == [(JOINED, "a")]
    assert told(roster.apply([put(second, 4)], 4)) == [(JOINED, "b")]
    assert told(roster.apply([put(other, 5)], 5)) == [(LEFT, "b")]


def test_an_instance_whose_tags_changed_has_not_vanished() -> None:
    panic_mode = PanicMode(0.5, minimum=1)
    roster = Roster(panic_mode, tags={"v": "3"})
    roster.apply([put(new_instance("s", "a", id="a", metadata={"v": "3"}), 2)], 2)
    assert told(roster.apply([put(A, 3)], 3)) == [(LEFT, "a")]
    assert not roster.retained(0)
