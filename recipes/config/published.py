"""Looks up fields in the JSON Schemas that processes have published. A malformed schema knows no fields."""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import reduce
from hashlib import blake2b
from typing import Any

from coord._core.model import KeyValue
from coord.recipes._base.records import none_if_invalid
from coord.recipes.config.json_schema import entry_digest

type Published = Sequence[tuple[Any, Sequence[str]]]
"""Each schema, or None if it is missing, with the names of the processes that use it."""


@none_if_invalid
def parse_schema(item: KeyValue) -> Any:
    """Parse a stored schema, or return None if it is not JSON."""
    return json.loads(item.value)


def schema_digest(document: bytes) -> str:
    """Return the name of a schema in its key."""
    return blake2b(document, digest_size=8).hexdigest()


def schema_at(schema: Any, path: str) -> Any:
    """Return the schema of a field: None if it is unknown, False if unknown fields are rejected."""
    return reduce(entry_schema, path.split("/"), schema)


@none_if_invalid
def entry_schema(schema: Any, name: str) -> Any:
    """Like `schema_at`, for one name, which may contain slashes. A missing or malformed schema also gives None."""
    if schema is False or schema == {}:  # everything below is rejected, or accepted
        return schema
    if schema.get("x-parts"):
        return {}

    # A name is a declared field, an entry of a map in the defaults, or one of the additional properties.
    parent = without_null(schema)
    undeclared = parent.get("x-entries", {}).get(entry_digest(name), parent.get("additionalProperties"))
    return parent.get("properties", {}).get(_field_name(parent, name), undeclared)


def is_nullable(schema: Any) -> bool:
    """Return whether a schema has the form ``{"anyOf": [schema, {"type": "null"}]}``."""
    return bool(schema.get("anyOf", [])[1:] == [{"type": "null"}])


def without_null(schema: Any) -> Any:
    """Return the schema of the values other than None."""
    return schema["anyOf"][0] if is_nullable(schema) else schema


@none_if_invalid
def path_with_names(schema: Any, path: str) -> str:
    """Replace the aliases in a path with names."""
    names = []
    for word in path.split("/"):
        names.append(_field_name(without_null(schema or {}), word))
        schema = schema_at(schema, word)
    return "/".join(names)


def _field_name(schema: Any, word: str) -> Any:
    return schema.get("x-aliases", {}).get(word, word)


@none_if_invalid
def item_schema(schema: Any) -> Any:
    """Return the schema of the items of a list, or None if it is unknown."""
    return without_null(schema)["items"]


@none_if_invalid
def takes_text(schema: Any) -> bool:
    """Return whether a field needs its value as it was written, and not the number or boolean that it looks like."""
    inner = without_null(schema)
    if "format" in inner:  # YAML reads 22:30 as a number, and a float drops digits
        return inner["format"] in ("time", "decimal")
    if "enum" in inner:
        return all(isinstance(member, str) for member in inner["enum"])
    return bool(schema.get("x-text") or schema.get("x-quoted") or inner.get("type") == "string")


@none_if_invalid
def schema_detail(schema: Any) -> int:
    """Rank a schema: 2 for a model, 1 for the types of defaults, and 0 if it has no types."""
    if schema.get("x-model"):
        return 2
    return 1 if schema.get("properties") else 0
