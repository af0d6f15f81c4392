"""Splits documents and stored texts into the values of single fields, by path."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import (
    Any,
)

from coord._core.model import Default
from coord.errors import ConfigInvalid, UsageError
from coord.recipes.config.encoding import conform, decode, json_or_text
from coord.recipes.config.nodes import Leaf, Node, Record, find_field
from coord.recipes.config.paths import join_path
from coord.recipes.config.type_info import (
    is_root_model,
)
from coord.recipes.config.values import as_record

OnUnknownField = Callable[[str], None]
"""Called with the path of each value that is not a field of the model."""


def flatten(value: Any, schema: Record, on_unknown: OnUnknownField) -> dict[str, Any]:
    """Return the values of all fields by path. A map is one value. Unknown fields are reported and dropped.

    Raises:
        UsageError: If `value` has no fields, or a name cannot be part of a path.
        ConfigInvalid: If a scalar is given where the model expects a record.
    """
    if schema.wraps_root and is_root_model(type(value)):
        value = {"root": value.root}
    if as_record(value) is None:
        raise UsageError(f"expected a mapping or an instance of the model, got {value!r}")

    return _flatten(value, schema, "", schema=schema, on_unknown=on_unknown)


def _flatten(value: Any, node: Node | None, path: str, *, schema: Record, on_unknown: OnUnknownField) -> dict[str, Any]:
    """Return the values at and below `path`. `node` is the schema of that field, and `schema` that of the model."""
    if node is None:
        on_unknown(path)
        return {}
    if isinstance(node, Leaf) or isinstance(value, Default):  # DEFAULT removes a field of any kind
        return {path: value}

    # A map is one value, unless it is the whole model.
    parts = as_record(value)
    if node.is_map and path:
        return {path: value if parts is None else parts}

    if parts is None:
        if value is None and node.nullable:
            return {path: None}
        raise ConfigInvalid(f"{path} is a nested model and cannot be set to a scalar")
    if not parts and path:  # an empty nested model would otherwise leave no trace
        return {path: {}}

    values: dict[str, Any] = {}
    for name, part in parts.items():
        below = join_path(path, name)
        values |= _flatten(part, find_field(schema, below), below, schema=schema, on_unknown=on_unknown)
    return values


def decode_fields(texts: Mapping[str, str], schema: Record, on_unknown: OnUnknownField) -> dict[str, Any]:
    """Decode the stored strings into field values, by path.

    A nested model may also be stored as one JSON object. Keys of individual fields take precedence over it.

    Raises:
        ConfigInvalid: If a stored string is not valid for its field.
    """
    values: dict[str, Any] = {}
    for path in sorted(texts):  # a record comes before its fields
        values |= decode_field(path, texts[path], schema, on_unknown)
    return values


def decode_field(path: str, text: str, schema: Record, on_unknown: OnUnknownField) -> dict[str, Any]:
    """Like `decode_fields`, for one stored string."""
    node = find_field(schema, path)
    if node is None:
        on_unknown(path)
        return {}

    # `KeyRanges.field_texts` has turned invalid bytes into surrogates, which cannot be encoded.
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ConfigInvalid(f"{path} is not UTF-8 text") from None

    if isinstance(node, Leaf):
        value = decode(text, node)
    else:
        value = json_or_text(text)
    try:
        return _flatten(conform(value, node, path), node, path, schema=schema, on_unknown=on_unknown)
    except UsageError as error:
        raise ConfigInvalid(f"{path}: {error}") from error
