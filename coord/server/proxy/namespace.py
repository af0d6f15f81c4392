"""Namespaces: adds a prefix to the keys in requests, and removes it from responses.

All KV, watch, lease, lock and election messages use the same field names, so two functions cover them all.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from google.protobuf.message import Message

from coord._core.keys import namespaced


def add_prefix(prefix: bytes, request: Any) -> None:
    """Move the keys of a request into the namespace."""
    if not prefix:
        return

    for part in parts(request):
        if getattr(part, "range_end", b""):
            part.key, part.range_end = namespaced(prefix, part.key, part.range_end)
        elif getattr(part, "key", b""):  # an empty key stays empty, so that the member rejects it
            part.key = prefix + part.key
        if hasattr(part, "name"):  # of a lock or an election
            part.name = prefix + part.name


def remove_prefix(prefix: bytes, response: Any) -> None:
    """Remove the prefix from the keys of a response."""
    if not prefix:
        return

    for part in parts(response):
        for field in ("key", "name"):
            if hasattr(part, field):
                setattr(part, field, getattr(part, field).removeprefix(prefix))
        if hasattr(part, "keys"):  # a lease may also have keys in other namespaces
            part.keys[:] = [key.removeprefix(prefix) for key in part.keys if key.startswith(prefix)]


def parts(message: Any) -> Iterator[Any]:
    """Yield a message and all messages inside it."""
    yield message
    for field, value in message.ListFields():
        if field.message_type is None:
            continue
        children = [value] if isinstance(value, Message) else value
        for child in children:
            yield from parts(child)
