"""Stored instances of the service "s" and their watch events, as input for a mirror."""

from __future__ import annotations

from coord._core.model import EventKind, KeyValue, WatchEvent
from coord.recipes.registry.instance import new_instance


def item(name: str, says: int, revision: int) -> KeyValue:
    """Return the stored key of the instance `name`, whose address is "name:port"."""
    made = new_instance("s", f"{name}:{says}", id=name)
    return KeyValue(made.key, made._encode(), create_revision=revision, mod_revision=revision)


def event(name: str, says: int | None, revision: int) -> WatchEvent:
    """Return the event of storing an instance, or of deleting it if `port` is None."""
    if says is None:
        return WatchEvent(EventKind.DELETE, KeyValue(item(name, 0, 0).key, mod_revision=revision))
    return WatchEvent(EventKind.PUT, item(name, says, revision))
