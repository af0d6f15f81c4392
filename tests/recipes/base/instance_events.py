"""Stored instances of the service "s" and their watch events, as input for a mirror."""

from coord._core.model import EventKind, KeyValue, WatchEvent
from coord.recipes.registry.instance import new_instance


def item(name: str, port: int, revision: int) -> KeyValue:
    """Return the stored key of the instance `name`, whose address is "name:port"."""
    instance = new_instance("s", f"{name}:{port}", id=name)
    return KeyValue(instance.key, instance._encode(), create_revision=revision, mod_revision=revision)


def event(name: str, port: int | None, revision: int) -> WatchEvent:
    """Return the event of storing an instance, or of deleting it if `port` is None."""
    if port is None:
        return WatchEvent(EventKind.DELETE, KeyValue(item(name, 0, 0).key, mod_revision=revision))
    return WatchEvent(EventKind.PUT, item(name, port, revision))
