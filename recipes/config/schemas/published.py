"""Looks up fields in the published JSON Schemas. Nothing else follows their paths. A malformed one knows no fields."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from functools import reduce
from hashlib import blake2b
from typing import Any, Final

from coord._core.model import KeyValue
from coord.recipes._base.records import none_if_invalid

type Published = Sequence[tuple[Any, Sequence[str]]]
"""Each schema, or None if it is missing, with the names of the processes that use it."""


MAX_NAMES: Final = 5
"""The number of processes that a message names."""


def describe_processes(names: Sequence[str]) -> str:
    """List the first few names."""
    listed = ", ".join(sorted(names)[:MAX_NAMES])
    if len(names) > MAX_NAMES:
        return f"{listed} and {len(names) - MAX_NAMES} more"
    return listed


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

    return _child(without_null(schema), name)


def known_schema_at(schema: Any, path: str) -> Any:
    """Like `schema_at`, but for deciding what is secret. It raises an error if the schema is malformed.

    A path into a secret gives that secret. A name that a process accepts without knowing it gives None.
    """
    for depth, name in enumerate(path.split("/") if path else ()):
        if not schema or schema.get("writeOnly"):  # an unknown field, or a secret
            break

        # Of the unions, only "X or null" is followed. Any other counts as secret if one of its parts is.
        if "anyOf" in schema and not is_nullable(schema):
            return {"writeOnly": has_secret(schema)}

        parent = without_null(schema)
        child = _child(parent, name)
        is_declared = _field_name(parent, name) in parent.get("properties", ())
        if child == {} and not is_declared and (depth == 0 or "properties" in parent):
            child = None  # the process has no model, or allows extra fields
        elif child is None and schema.get("x-parts") and "properties" not in parent:
            child = {}  # the members of a tagged union are not described
        schema = child
    return schema


def _child(parent: Any, name: str) -> Any:
    """A name is a declared field, an entry of a map in the defaults, or one of the additional properties."""
    undeclared = parent.get("x-entries", {}).get(entry_digest(name), parent.get("additionalProperties"))
    return parent.get("properties", {}).get(_field_name(parent, name), undeclared)


def entry_digest(name: str) -> str:
    """Return the name under which a schema lists the key of a map, which may be a secret."""
    return blake2b(name.encode(errors="replace"), digest_size=8).hexdigest()


def has_secret(schema: Any) -> bool:
    """Return whether any part of a schema is secret. One that is nested too deeply to tell counts as secret."""
    with suppress(RecursionError):
        return '"writeOnly": true' in json.dumps(schema)
    return True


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
def has_default_entries(schema: Any, path: str) -> bool:
    """Return whether a process without a model has defaults below a path."""
    return bool(without_null(schema_at(schema, path)).get("x-entries"))


@none_if_invalid
def schema_detail(schema: Any) -> int:
    """Rank a schema: 2 for a model, 1 for the types of defaults, and 0 if it has no types."""
    if schema.get("x-model"):
        return 2
    return 1 if schema.get("properties") else 0
