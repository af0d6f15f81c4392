"""Panic mode: instances that vanish together with most of the others are retained, unless they were closed.

`Service(n)` feeds events to the state behind a view, starting with the instances "i0", "i1" and so on. Panic mode
starts when more than half of them, and at least three, vanish within 15 s. They are then *retained*, which means that
they can still be picked, for 60 s. `vanish` deletes instances as an expired lease does, `close` first marks them as
leaving, `join` registers one, and `now` is the clock.
"""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from coord._core.model import EventKind, KeyValue, WatchEvent
from coord.errors import UsageError
from coord.recipes.registry.instance import LEAVING, Instance, new_instance
from coord.recipes.registry.mirror import InstanceMirror
from coord.recipes.registry.panic_mode import PanicMode
from tests.recipes.clients import client_of
from tests.recipes.registry.helpers import registered
from tests.support.direct_backend import Sandbox


class Service:
    """A service with several instances, watched by a mirror with panic mode enabled."""

    def __init__(self, count: int, **settings: Any) -> None:
        self.now = 0.0
        chosen: dict[str, Any] = {"threshold": 0.5, "window": 15, "duration": 60, "minimum": 3} | settings
        backend: Any = SimpleNamespace(now=lambda: self.now, cluster_reset_at=0, outage_ended_at=-100)
        self.mirror = InstanceMirror(backend, "s", PanicMode(**chosen))
        self.revision = 1
        for number in range(count):
            self.join(number)

    def _instance(self, number: int, state: str) -> Instance:
        return new_instance("s", "x", id=f"i{number}", state=state)

    def join(self, number: int, state: str = "up") -> None:
        """Store an instance, as its registration would."""
        self.revision += 1
        instance = self._instance(number, state)
        item = KeyValue(instance.key, instance._encode(), create_revision=self.revision)
        self.mirror.apply([WatchEvent(EventKind.PUT, item)], self.revision)

    def vanish(self, *numbers: int) -> None:
        """Delete instances without a "leaving" state, as when their leases expire."""
        for number in numbers:
            self.revision += 1
            gone = KeyValue(self._instance(number, "up").key)
            self.mirror.apply([WatchEvent(EventKind.DELETE, gone)], self.revision)

    def close(self, *numbers: int) -> None:
        """Deregister instances in an orderly way."""
        for number in numbers:
            self.join(number, LEAVING)
            self.vanish(number)

    @property
    def retained(self) -> list[str]:
        return sorted(instance.id for instance in self.mirror.retained.values())

    @property
    def registered(self) -> list[str]:
        return [instance.id for instance in self.mirror.members]


def test_instances_are_retained_for_a_while(caplog: pytest.LogCaptureFixture) -> None:
    service = Service(count=5)
    service.vanish(0, 1)
    assert service.retained == [], "losing two of five instances must not start panic mode"

    # The third loss within the window of 15 s makes it more than half of the five.
    service.now = 14
    service.vanish(2)
    assert service.retained == ["i0", "i1", "i2"]
    assert service.registered == ["i3", "i4"], "retained instances must not be listed as registered"
    assert "3 of 5 instances vanished" in caplog.text

    service.vanish(3)
    assert service.retained == ["i0", "i1", "i2", "i3"]

    # They are retained for 60 s.
    service.now = 14 + 59.9
    assert len(service.retained) == 4
    service.now = 14 + 60
    assert service.retained == []
    assert "gone for too long" in caplog.text


def test_instances_that_come_back_are_not_retained() -> None:
    """All five vanish. One that registers again is no longer retained, and a new one, "i7", counts towards the recovery
    too.
    """
    service = Service(count=5)
    service.vanish(0, 1, 2, 3, 4)
    service.join(0)
    assert service.retained == ["i1", "i2", "i3", "i4"]

    service.join(1)
    service.join(7)
    assert service.retained == [], "panic mode must end once any three of five instances are registered"


def test_closed_instances_are_never_retained() -> None:
    service = Service(count=6)
    service.close(0, 1, 2, 3, 4)
    assert service.retained == []

    # Nor is an instance retained that closes during panic mode, or that comes back only to leave.
    other = Service(count=6)
    other.vanish(0, 1, 2, 3)
    other.close(4)
    assert other.retained == ["i0", "i1", "i2", "i3"]

    other.join(1, state=LEAVING)
    assert other.retained == ["i0", "i2", "i3"], "a leaving instance must not be retained"


def test_instances_that_vanish_slowly_are_not_retained() -> None:
    service = Service(count=6)

    # At most two instances vanish within any window of 15 s.
    for number in range(6):
        service.vanish(number)
        service.now += 8

    assert service.retained == []


def test_a_minimum_number_must_vanish() -> None:
    service = Service(count=2)  # fewer than the minimum of 3
    service.vanish(0, 1)
    assert service.retained == []


def test_an_empty_read_starts_panic_mode() -> None:
    """The view reads the service again, at revision 99, and finds nothing. That counts like four deletions."""
    service = Service(count=4)
    service.mirror.replace([], revision=99)
    assert len(service.retained) == 4
    assert service.registered == []


@pytest.mark.parametrize("threshold", [1, 1.5, -1, True, "half", None])
def test_invalid_thresholds(threshold: Any) -> None:
    """The threshold is a fraction of the instances: a number from 0 up to, but not including, 1."""
    with pytest.raises(UsageError, match="panic_threshold must be"):
        PanicMode(threshold)


def test_threshold_zero_disables_it() -> None:
    service = Service(count=4, threshold=0)
    service.vanish(0, 1, 2, 3)
    assert service.retained == []


def test_closing_stores_a_leaving_state_before_the_deletion() -> None:
    """This is how a view tells an orderly exit from an expired lease. `reported` collects every event of the store."""
    sandbox = Sandbox()
    client = client_of(sandbox)
    reported: list[tuple[EventKind, bytes]] = []
    sandbox.server.listeners.append(
        lambda _, events: reported.extend((event.kind, event.item.value) for event in events)
    )

    registration = registered(client)
    registration.settle()
    registration.close()

    alive = registration.instance
    leaving = replace(alive, state=LEAVING)
    assert reported == [(EventKind.PUT, alive._encode()), (EventKind.PUT, leaving._encode()), (EventKind.DELETE, b"")]
