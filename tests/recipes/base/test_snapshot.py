"""The range mirror with many instances: the cost of events, and immutable snapshots.

A mirror is an in-memory copy of a key range: `replace` gives it a full read, and `apply` gives it watch events. A
snapshot shares the mirror's data, and remembers the old value of each key that changes later. `item(name, port,
revision)` is a stored instance at "name:port", and `event` its put, or its deletion if the port is None.
"""

import gc
import threading
from typing import Any
from unittest.mock import patch

from hypothesis import given
from hypothesis import strategies as st

from coord.recipes._base.views.members import ChangeKind
from coord.recipes._base.views.snapshot import RangeSnapshot
from coord.recipes.registry.instance import parse_instance
from coord.recipes.registry.mirror import InstanceChange, InstanceMirror
from tests.recipes.base.instance_events import event, item
from tests.support.direct_backend import Sandbox

NAMES = "abcd"


def apply_changes(reported: dict[bytes, str], changes: list[InstanceChange]) -> None:
    """Apply changes to a dict of addresses, and check that only unknown keys join."""
    for change in changes:
        if change.kind is ChangeKind.LEFT:
            del reported[change.instance.key]
        else:
            assert (change.kind is ChangeKind.JOINED) == (change.instance.key not in reported)
            reported[change.instance.key] = change.instance.address


type Ports = dict[str, int | None]
"""The port of each instance by name, or None for an instance that is absent."""


def addresses_after(addresses: dict[bytes, str], ports: Ports) -> dict[bytes, str]:
    """Return the addresses by key after these instances have been stored or deleted."""
    result = dict(addresses)
    for name, port in ports.items():
        key = item(name, port=0, revision=0).key
        if port is None:
            result.pop(key, None)
        else:
            result[key] = f"{name}:{port}"
    return result


methods = st.sampled_from(("apply", "apply", "apply", "replace"))  # mostly events
port_updates = st.dictionaries(st.sampled_from(NAMES), st.none() | st.integers(0, 2))
step_lists = st.lists(st.tuples(methods, port_updates, st.booleans()), max_size=20)


@given(step_lists)
def test_snapshots_never_change(steps: list[tuple[str, Ports, bool]]) -> None:
    """Each random step gives the mirror events or a full read, and may take a snapshot. The changes that the mirror
    reports must add up to the expected addresses, and later steps must not affect a snapshot.
    """
    mirror = InstanceMirror(Sandbox().client(), "s")
    expected: dict[bytes, str] = {}
    reported: dict[bytes, str] = {}
    snapshots: list[tuple[RangeSnapshot[Any], dict[bytes, str]]] = []

    for revision, (method, ports, takes_snapshot) in enumerate(steps, start=1):
        if method == "apply":
            events = [event(name, port, revision) for name, port in ports.items()]
            changes = mirror.apply(events, revision)
            expected = addresses_after(expected, ports)
        else:
            items = [item(name, port, revision) for name, port in ports.items() if port is not None]
            changes = mirror.replace(items, revision)
            expected = addresses_after({}, ports)

        apply_changes(reported, changes)
        assert reported == expected

        if takes_snapshot:
            snapshots.append((mirror.snapshot, expected))

    for position, (snapshot, addresses) in enumerate(snapshots):
        # Its difference to any later snapshot leads to that one's addresses.
        for later, later_addresses in snapshots[position:]:
            replayed = dict(addresses)
            apply_changes(replayed, mirror.diff(snapshot, later))
            assert replayed == later_addresses

        # It still has the addresses of the time when it was taken.
        assert {key: instance.address for key, instance in snapshot.items()} == addresses


def test_events_and_differences_touch_only_what_changed() -> None:
    """One of 1,000 instances changes again and again. Neither applying the event nor comparing two snapshots may copy
    all of them.
    """
    mirror = InstanceMirror(Sandbox().client(), "s")
    mirror.replace([item(f"i{number}", port=0, revision=1) for number in range(1000)], revision=1)

    # Copying a snapshot would raise.
    with patch.object(RangeSnapshot, "_copy", side_effect=AssertionError):
        for revision in range(2, 100):
            before = mirror.snapshot
            changes = mirror.apply([event("i7", port=revision, revision=revision)], revision)
            assert len(changes) == 1
            assert [change.instance.address for change in mirror.diff(before, mirror.snapshot)] == [f"i7:{revision}"]


def test_a_snapshot_keeps_at_most_one_old_value_for_each_key() -> None:
    """While an old snapshot is held, "a" changes about 200 times, and as many other keys come and go. Its memory must
    not grow with that.
    """
    mirror = InstanceMirror(Sandbox().client(), "s")
    mirror.replace([item("a", port=0, revision=1)], revision=1)
    snapshot = mirror.snapshot

    for revision in range(2, 200):
        mirror.apply(
            [event("a", port=revision, revision=revision), event(f"n{revision}", port=0, revision=revision)], revision
        )
        mirror.apply([event(f"n{revision}", port=None, revision=revision)], revision)

    assert list(snapshot._old) == [item("a", port=0, revision=1).key], "short-lived keys leave nothing behind"


def test_unused_snapshots_are_freed() -> None:
    """The mirror has to update every snapshot that is still in use. Of these 19, only the last one is."""
    mirror = InstanceMirror(Sandbox().client(), "s")
    for revision in range(1, 20):
        mirror.apply([event("a", port=revision, revision=revision)], revision)
        _ = mirror.snapshot

    gc.collect()
    assert len(mirror._snapshots) == 1


def test_equal_instances_are_parsed_once() -> None:
    """Parsing is cached, so an equal stored key gives the same object. The same key at another revision does not."""
    one = parse_instance(item("a", port=1, revision=1))
    assert one is parse_instance(item("a", port=1, revision=1))
    assert one is not parse_instance(item("a", port=1, revision=2))


def test_a_reader_waits_until_a_revision_is_applied() -> None:
    """Another thread reads an old snapshot in the middle of an update, before the snapshot has saved the old value of
    "a". It must still get the old address.
    """
    mirror = InstanceMirror(Sandbox().client(), "s")
    mirror.replace([item("a", port=0, revision=1)], revision=1)
    snapshot = mirror.snapshot
    found: list[list[str]] = []
    other = threading.Thread(target=lambda: found.append([instance.address for instance in snapshot.values()]))
    original = RangeSnapshot._remember

    def remember(self: Any, *arguments: Any) -> None:
        """Start the reader in the middle of the update."""
        other.start()
        other.join(0.1)  # without waiting it would have finished by now
        original(self, *arguments)

    with patch.object(RangeSnapshot, "_remember", remember):
        mirror.apply([event("a", port=1, revision=2)], revision=2)
    other.join()

    assert found == [["a:0"]]
