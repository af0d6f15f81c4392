"""The range mirror with many instances: the cost of events, and immutable snapshots.

A mirror is an in-memory copy of a key range: `replace` gives it a full read, and `apply` gives it watch events. A
snapshot shares the mirror's data, and remembers the old value of each key that changes later. `item(name, port,
revision)` is a stored instance at "name:port", and `event` its put, or its deletion if the port is None.
"""

from __future__ import annotations

import gc
import threading
from typing import Any
from unittest.mock import patch

from hypothesis import given
from hypothesis import strategies as st

from coord.recipes._base.views.members import ChangeKind
from coord.recipes._base.views.snapshot import RangeSnapshot
from coord.recipes.registry.discover import InstanceChange, InstanceMirror
from coord.recipes.registry.instance import parse_instance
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


revisions = st.lists(
    st.tuples(
        st.sampled_from(("apply", "apply", "apply", "replace")),
        st.dictionaries(st.sampled_from(NAMES), st.none() | st.integers(0, 2)),
        st.booleans(),
    ),
    max_size=20,
)


@given(revisions)
def test_snapshots_never_change(steps: list[tuple[str, dict[str, int | None], bool]]) -> None:
    """Each step applies events or a full read, and may take a snapshot. `model` is the expected state."""
    mirror = InstanceMirror(Sandbox().client(), "s")
    model: dict[bytes, str] = {}
    reported: dict[bytes, str] = {}
    snapshots: list[tuple[RangeSnapshot[Any], dict[bytes, str]]] = []

    for number, (method, updates, takes_snapshot) in enumerate(steps):
        revision = number + 1
        if method == "apply":
            apply_changes(
                reported, mirror.apply([event(name, port, revision) for name, port in updates.items()], revision)
            )
            for name, port in updates.items():
                key = item(name, 0, 0).key
                model.pop(key, None)
                if port is not None:
                    model[key] = f"{name}:{port}"
        else:
            items = [item(name, port, revision) for name, port in updates.items() if port is not None]
            apply_changes(reported, mirror.replace(items, revision))
            model = {item(name, 0, 0).key: f"{name}:{port}" for name, port in updates.items() if port is not None}

        assert reported == model
        if takes_snapshot:
            snapshots.append((mirror.snapshot, dict(model)))

    # Every snapshot still has its state, and its difference to any later one leads to that one's state.
    for at, (before, was) in enumerate(snapshots):
        for after, expected in snapshots[at:]:
            replayed = dict(was)
            apply_changes(replayed, mirror.diff(before, after))
            assert replayed == expected
        assert {key: instance.address for key, instance in before.items()} == was


def test_events_and_differences_touch_only_what_changed() -> None:
    """One of 1,000 instances changes again and again. Neither applying the event nor comparing two snapshots may copy
    all of them.
    """
    mirror = InstanceMirror(Sandbox().client(), "s")
    mirror.replace([item(f"i{number}", 0, 1) for number in range(1000)], 1)

    # Copying a snapshot would raise.
    with patch.object(RangeSnapshot, "_copy", side_effect=AssertionError):
        for revision in range(2, 100):
            before = mirror.snapshot
            assert len(mirror.apply([event("i7", revision, revision)], revision)) == 1
            assert [change.instance.address for change in mirror.diff(before, mirror.snapshot)] == [f"i7:{revision}"]


def test_a_snapshot_keeps_at_most_one_old_value_for_each_key() -> None:
    """While an old snapshot is held, "a" changes about 200 times, and as many other keys come and go. Its memory must
    not grow with that.
    """
    mirror = InstanceMirror(Sandbox().client(), "s")
    mirror.replace([item("a", 0, 1)], 1)
    snapshot = mirror.snapshot

    for revision in range(2, 200):
        mirror.apply([event("a", revision, revision), event(f"n{revision}", 0, revision)], revision)
        mirror.apply([event(f"n{revision}", None, revision)], revision)

    assert list(snapshot._old) == [item("a", 0, 1).key], "short-lived keys leave nothing behind"


def test_unused_snapshots_are_freed() -> None:
    """The mirror has to update every snapshot that is still in use. Of these 19, only the last one is."""
    mirror = InstanceMirror(Sandbox().client(), "s")
    for revision in range(1, 20):
        mirror.apply([event("a", revision, revision)], revision)
        _ = mirror.snapshot

    gc.collect()
    assert len(mirror._snapshots) == 1


def test_equal_instances_are_parsed_once() -> None:
    """Parsing is cached, so an equal stored key gives the same object. The same key at another revision does not."""
    one = parse_instance(item("a", 1, 1))
    assert one is parse_instance(item("a", 1, 1))
    assert one is not parse_instance(item("a", 1, 2))


def test_a_reader_waits_until_a_revision_is_applied() -> None:
    """Another thread reads an old snapshot in the middle of an update, before the snapshot has saved the old value of
    "a". It must still get the old address.
    """
    mirror = InstanceMirror(Sandbox().client(), "s")
    mirror.replace([item("a", 0, 1)], 1)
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
        mirror.apply([event("a", 1, 2)], 2)
    other.join()

    assert found == [["a:0"]]
