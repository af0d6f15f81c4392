"""Mirrors, tested with the instances of a service.

A mirror is an in-memory copy of a key range. `replace(items, revision)` gives it a full read, and `apply(events,
revision)` gives it watch events. `step(mirror)` lets it fetch the next of either from the server. All three return the
changes. `A` and `B` are instances of the service "s".

A `Sandbox` is a simulated server and clock. A call that waits advances the clock instead of sleeping.

- `client.while_waiting` holds actions that run, one at a time, when a call of that client would block.
- `client.failures` holds errors that its next requests raise, one each, without reaching the server.
"""

import logging
from typing import Any

import pytest

from coord._core.coroutines import run_blocking
from coord._core.model import EventKind, KeyValue, WatchEvent
from coord.errors import CallTimeout, ClusterReset, Unavailable
from coord.ops import Delete, Put, Txn
from coord.recipes._base.views.members import ChangeKind
from coord.recipes.registry.instance import Instance, new_instance
from coord.recipes.registry.mirror import InstanceChange, InstanceMirror
from coord.recipes.registry.panic_mode import PanicMode
from tests.support.direct_backend import DirectBackend, Sandbox

JOINED = ChangeKind.JOINED
UPDATED = ChangeKind.UPDATED
LEFT = ChangeKind.LEFT


def stored(instance: Instance, revision: int, value: bytes | None = None) -> KeyValue:
    data = instance._encode() if value is None else value
    return KeyValue(instance.key, data, create_revision=revision, mod_revision=revision)


def put(instance: Instance, revision: int, value: bytes | None = None) -> WatchEvent:
    return WatchEvent(EventKind.PUT, stored(instance, revision, value))


def reported(changes: list[InstanceChange]) -> list[tuple[ChangeKind, str]]:
    return [(change.kind, change.instance.id) for change in changes]


A = new_instance("s", "a:1", id="a")
B = new_instance("s", "b:1", id="b")


# --- applying events


def test_a_new_lease_is_no_change() -> None:
    """An instance that registers again under a new lease has the same value at a later revision."""
    mirror = InstanceMirror(Sandbox().client(), "s")
    mirror.replace([stored(A, revision=2)], revision=2)
    assert mirror.apply([put(A, revision=9)], revision=9) == []
    assert mirror.members[0].revision == 9


def test_an_instance_overwritten_with_something_else_has_left() -> None:
    mirror = InstanceMirror(Sandbox().client(), "s")
    mirror.replace([stored(A, revision=2)], revision=2)
    changes = mirror.apply([put(A, revision=3, value=b"broken")], revision=3)
    assert reported(changes) == [(LEFT, "a")]


def test_an_invalid_key_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING, logger="coord.registry")
    mirror = InstanceMirror(Sandbox().client(), "s")
    stranger = KeyValue(b"coord/services/s/!", b"?")

    mirror.replace([stranger, stored(A, revision=2)], revision=2)
    mirror.apply([WatchEvent(EventKind.PUT, stranger)], revision=3)
    mirror.replace([stranger], revision=4)

    assert [record.getMessage() for record in caplog.records] == [
        "ignoring invalid key b'coord/services/s/!' among the registered instances"
    ]


# --- following


def register(sandbox: Sandbox, *instances: Instance) -> None:
    """Write instances directly to the store."""
    for instance in instances:
        sandbox.server.txn(Txn(then=(Put(instance.key, instance._encode()),)))


def leave(sandbox: Sandbox, instance: Instance) -> None:
    sandbox.server.txn(Txn(then=(Delete(instance.key),)))


def new_mirror(sandbox: Sandbox) -> tuple[DirectBackend, InstanceMirror]:
    """Return a new client, and its mirror of the service "s"."""
    client = sandbox.client()
    return client, InstanceMirror(client, "s")


def step(mirror: InstanceMirror, deadline: float | None = None) -> list[tuple[ChangeKind, str]]:
    """Let the mirror read or receive events once, and return its changes."""
    return reported(run_blocking(mirror.next(deadline)))


def test_an_empty_service_is_reported_once() -> None:
    """The first step returns although there is no instance. The second must wait for a change, instead of returning
    nothing again.
    """
    sandbox = Sandbox()
    client, mirror = new_mirror(sandbox)
    assert step(mirror) == []

    # An instance registers while the mirror waits.
    client.while_waiting.append(lambda: register(sandbox, A))
    assert step(mirror) == [(JOINED, "a")]


def test_services_with_a_common_prefix_are_separate() -> None:
    sandbox = Sandbox()
    register(sandbox, new_instance("s/x", "x", id="1"), new_instance("sx", "x", id="2"), A)
    _, mirror = new_mirror(sandbox)
    assert step(mirror) == [(JOINED, "a")]

    # The empty name stands for all services.
    assert len(step(InstanceMirror(sandbox.client(), ""))) == 3


def test_changes_between_the_read_and_the_watch_are_seen() -> None:
    """The instance registers just after the server has answered the first read, and before the watch starts."""
    sandbox = Sandbox()
    _, mirror = new_mirror(sandbox)
    original = sandbox.server.range

    def range_(request: Any) -> Any:
        found = original(request)
        register(sandbox, A)
        return found

    sandbox.server.range = range_
    assert step(mirror) == []
    assert step(mirror) == [(JOINED, "a")]


def test_after_a_compaction_the_difference_is_reported() -> None:
    sandbox = Sandbox()
    register(sandbox, A)
    _, mirror = new_mirror(sandbox)
    step(mirror)

    # The events of these changes are compacted before the mirror receives them.
    register(sandbox, B)
    leave(sandbox, A)
    sandbox.server.compact()
    assert step(mirror) == [(LEFT, "a"), (JOINED, "b")]

    register(sandbox, A)
    assert step(mirror) == [(JOINED, "a")]


def test_a_restored_cluster_is_read_again(caplog: pytest.LogCaptureFixture) -> None:
    sandbox = Sandbox()
    register(sandbox, A)
    client, mirror = new_mirror(sandbox)
    step(mirror)
    leave(sandbox, A)
    assert step(mirror) == [(LEFT, "a")]

    # The client's only watch fails, because the cluster was replaced.
    (watcher,) = client.hub.watchers.values()
    watcher.inbox.fail(ClusterReset("another cluster answers"))
    client.hub.watchers.clear()
    register(sandbox, B)

    # The mirror has not seen "b" yet. Its next step finds the error, and reads everything again.
    assert not mirror.snapshot
    assert step(mirror) == [(JOINED, "b")]
    assert "reading the registered instances again" in caplog.text


def test_an_unreachable_server_is_retried() -> None:
    sandbox = Sandbox()
    register(sandbox, A)
    client, mirror = new_mirror(sandbox)

    client.failures += [Unavailable("down"), CallTimeout("slow"), Unavailable("down")]
    before = client.now()

    assert step(mirror) == [(JOINED, "a")]

    # It paused between the attempts.
    assert client.now() > before


# --- tags


def test_only_instances_with_all_tags_are_shown() -> None:
    mirror = InstanceMirror(Sandbox().client(), "s", tags={"v": "3", "x": "y"})
    both = {"v": "3", "x": "y", "more": ""}
    one = {"v": "3"}
    a_with_both = new_instance("s", "a", id="a", metadata=both)
    b_with_both = new_instance("s", "a", id="b", metadata=both)
    b_with_one = new_instance("s", "a", id="b", metadata=one)

    # "b" first lacks one tag, then gets it, and then loses it again. The extra tag "more" does not matter.
    changes = mirror.replace([stored(a_with_both, revision=2), stored(b_with_one, revision=3)], revision=3)
    assert reported(changes) == [(JOINED, "a")]
    changes = mirror.apply([put(b_with_both, revision=4)], revision=4)
    assert reported(changes) == [(JOINED, "b")]
    changes = mirror.apply([put(b_with_one, revision=5)], revision=5)
    assert reported(changes) == [(LEFT, "b")]


def test_an_instance_whose_tags_changed_has_not_vanished() -> None:
    """Panic mode retains instances if too many vanish at once, and here a single one would be enough. `A` is the same
    instance without the tag, so it is still alive and must simply leave the view.
    """
    panic_mode = PanicMode(threshold=0.5, minimum=1)
    mirror = InstanceMirror(Sandbox().client(), "s", panic_mode, tags={"v": "3"})
    mirror.apply([put(new_instance("s", "a", id="a", metadata={"v": "3"}), revision=2)], revision=2)

    changes = mirror.apply([put(A, revision=3)], revision=3)
    assert reported(changes) == [(LEFT, "a")]
    assert not mirror.retained
