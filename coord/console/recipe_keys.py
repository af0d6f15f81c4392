"""Tells what the keys of the recipes stand for. The layouts come from the recipes' own code."""

from __future__ import annotations

from contextlib import suppress
from typing import Literal, NamedTuple

from coord import KeyValue
from coord.errors import UsageError
from coord.recipes._base.history.events import family_of, split_key
from coord.recipes.queue.storage import QueueKeys
from coord.recipes.registry.drain import parse_drain


class Purpose(NamedTuple):
    """What a key on a lease is for, and the name of its service, queue or periodic job."""

    role: Literal["instance", "drain", "claim", "worker"]
    name: str


def purpose_of(key: bytes) -> Purpose | None:
    """Return what a key on a lease is for, or None if it belongs to no service, queue or periodic job."""
    name, _ = split_key(key)
    match family_of(key):
        case b"services":
            return Purpose("drain" if parse_drain(KeyValue(key, b"")) else "instance", name)
        case b"queues":
            with suppress(UsageError):  # another program has stored an invalid name
                return Purpose("claim" if key.startswith(QueueKeys(name).claims + b"/") else "worker", name)
        case b"every":
            return Purpose("worker", name)
    return None
