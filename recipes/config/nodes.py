"""The tree that describes the fields of a model. schema.py builds it.

A field is addressed by its path: ``{"db": {"host": …}}`` is the field ``db/host``, and each field is stored under its
own key.

A map, unlike a nested model, is one value: it is stored as a JSON object, whose keys may be any strings. A key below it
overrides one entry. Without a model, every nested mapping is a map, and the defaults give the types.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import (
    Any,
    Final,
    Literal,
)

BytesMode = Literal["utf8", "base64", "hex"]


@dataclass(frozen=True, slots=True)
class Leaf:
    """A field with a single value.

    Attributes:
        text: True if the value is stored as plain text, False if it is stored as JSON.
        nullable: True if ``null`` stands for None.
        bytes_mode: How the model encodes bytes in JSON.
        secret: True if the value is or contains a secret type.
        like: The type of the field's default, if there is no model.
        quoted: True for a string that is written as JSON, but may also be stored as plain text.
    """

    text: bool = False
    nullable: bool = False
    bytes_mode: BytesMode = "utf8"
    secret: bool = False
    like: Any = None
    quoted: bool = False


@dataclass(frozen=True, slots=True)
class Record:
    """A model, a nested model or a map.

    Attributes:
        fields: The declared fields by name.
        aliases: Names under which the model expects a field, where they differ from the field's name.
        closed: True if unknown fields are dropped, False if they are passed to the model.
        nullable: True if it may be None, which is stored as ``null`` at its own key.
        wraps_root: True for a `RootModel` of a single value, which is stored as the field ``root``.
        is_map: True if an assignment replaces the whole value, False if fields that it does not name are unchanged.
        entries: The schema of the entries of a map that the model declares.
        bytes_mode: How the model encodes bytes in such a map.
        like: `dict` if there is no model and the field's default is a mapping.
        default: Returns the value that the enclosing model gives this field by default.
        via_alias: True if its type is a ``type`` alias. Keys below it are read, but not written.
    """

    fields: Mapping[str, Node] = field(default_factory=dict)
    aliases: Mapping[str, str] = field(default_factory=dict)
    closed: bool = False
    nullable: bool = False
    wraps_root: bool = False
    is_map: bool = False
    entries: Node | None = None
    bytes_mode: BytesMode = "utf8"
    like: Any = None
    default: Callable[[], Any] | None = None
    via_alias: bool = False


Node = Leaf | Record

UNTYPED: Final = Record(is_map=True)
"""The schema of `dict`: a value of any type, or any fields."""


def find_field(schema: Record, path: str) -> Node | None:
    """Return the field at a path, or None if the model has no such field."""
    node: Node | None = schema
    for name in path.split("/"):
        if not isinstance(node, Record):
            return None

        if name in node.fields:
            node = node.fields[name]
        elif node.closed:
            return None
        else:
            node = node.entries or UNTYPED
    return node


def leaf_at(schema: Record, path: str) -> Leaf:
    """Return how to encode a value at a path. If the field is not a `Leaf`, that is as JSON."""
    node = find_field(schema, path)
    if isinstance(node, Leaf):
        return node
    return Leaf(bytes_mode=(node or UNTYPED).bytes_mode)
