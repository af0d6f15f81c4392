"""Reads the types of a published schema: what a field expects, and which texts it rejects.

A process converts what it reads: ``False`` is a valid bool, and ``30`` a valid timedelta. A schema is therefore
translated back to a pydantic validator, instead of being given to a JSON Schema validator.

Schemas are untrusted. Only the keywords that json_schema.py writes are used. In particular, ``pattern`` and ``$ref``
are ignored, and a malformed schema refuses nothing.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from coord.recipes._base.records import none_if_invalid
from coord.recipes.config.model.expected import ANY, TEXT, UNKNOWN, Expected, outline
from coord.recipes.config.model.nodes import Leaf
from coord.recipes.config.model.values import as_record
from coord.recipes.config.reading.encoding import decode
from coord.recipes.config.schemas.json_schema import FORMATS, LIMITS, TYPES
from coord.recipes.config.schemas.published import (
    entry_digest,
    is_nullable,
    schema_at,
    without_null,
)


@none_if_invalid
def text_problem(schema: Any, text: str) -> str | None:
    """Return why a process with this schema rejects the text, or None if it may accept it."""
    if schema is None or schema is False:
        return None if schema is None else "no such field"

    # Decode the text as that process would. ``x-text`` marks plain text.
    leaf = Leaf(text=schema.get("x-text") is True, nullable=is_nullable(schema))
    return _value_problem(schema, decode(text, leaf, Expected.of(_described(schema))))


class PublishedTypes:
    """What the processes with some schemas expect of each field."""

    def __init__(self, schemas: Sequence[Any]) -> None:
        outlines = [_outline_in(schema, f"{number}.") for number, schema in enumerate(schemas)]
        self._models = Expected.of(*filter(None, outlines))
        self._others = [schema for schema, found in zip(schemas, outlines, strict=True) if not found]

    def at(self, path: str) -> Expected:
        """Return what they expect at a path. A process that declares a type outranks one that has no model."""
        found = self._models.at(path)
        others = [Expected.of(core) for schema in self._others if (core := _described_at(schema, path))]
        cores = (*found.cores, *(core for other in others if not other.is_untyped() for core in other.cores))
        return Expected(cores or (ANY if others else UNKNOWN,), found.definitions, found.is_intercepted)


@none_if_invalid
def _outline_in(schema: Any, label: str) -> Any:
    return outline(Expected.of(schema["x-types"]), label)  # a malformed one fails now, and not when it is used


@none_if_invalid
def _described_at(schema: Any, path: str) -> Any:
    field = schema_at(schema, path)
    return None if schema.get("x-model") and field in (None, False) else _described(field or {})


def _described(schema: Any) -> Any:
    return TEXT if schema.get("x-text") or schema.get("x-quoted") else _core_schema(schema)


def _value_problem(schema: Any, value: Any) -> str | None:
    """Return why a schema rejects a decoded value, or None if it may accept it."""
    from pydantic_core import SchemaError, SchemaValidator, ValidationError

    try:
        SchemaValidator(_core_schema(schema)).validate_json(json.dumps(value))
    except SchemaError:  # the published schema is malformed
        return None
    except ValidationError as error:
        return error.errors()[0]["msg"]

    # ``x-entries`` has a schema for each entry of a map in the defaults. The validator ignores it.
    entries = without_null(schema).get("x-entries", {})
    for name, entry_value in (as_record(value) or {}).items():
        entry_schema = entries.get(entry_digest(name))
        if entry_schema and (problem := _value_problem(entry_schema, entry_value)):
            return f"{name}: {problem}"
    return None


def _core_schema(schema: Any) -> Any:
    """Translate a JSON Schema to a pydantic core schema."""
    if is_nullable(schema):
        return {"type": "nullable", "schema": _core_schema(schema["anyOf"][0])}
    if "anyOf" in schema:
        return {"type": "union", "choices": [_core_schema(choice) for choice in schema["anyOf"]]}
    if "enum" in schema:
        return _choice(schema["enum"])

    if "prefixItems" in schema:
        return {"type": "tuple", "items_schema": [_core_schema(item) for item in schema["prefixItems"]]}
    if schema.get("type") == "array":
        return {"type": "list", "items_schema": _core_schema(schema.get("items", {}))}
    if schema.get("type") == "object":
        return _object(schema)

    if "format" in schema:
        kind = _pydantic_name(FORMATS, schema["format"])
        if kind == "decimal":
            return {"type": kind, "allow_inf_nan": True}
        return {"type": kind}

    limits = {name: schema[keyword] for name, keyword in LIMITS.items() if keyword in schema}
    return {"type": _pydantic_name(TYPES, schema.get("type")), **limits}


def _pydantic_name(table: Mapping[str, str], keyword: object) -> str:
    """Look up a JSON Schema keyword in `TYPES` or `FORMATS`. An unknown one accepts any value."""
    for pydantic_name, json_name in table.items():
        if json_name == keyword:
            return pydantic_name
    return "any"


def _choice(values: Any) -> Any:
    """Translate the values of an ``enum`` to a core schema. Unless all are strings or integers, it accepts anything."""
    literal = {"type": "literal", "expected": values}
    if all(isinstance(value, str) for value in values):
        return literal
    if all(isinstance(value, int) for value in values):
        return {"type": "chain", "steps": [{"type": "int"}, literal]}  # an IntEnum also accepts "1"
    return {"type": "any"}


def _object(schema: Any) -> Any:
    """Translate the schema of an object to a core schema."""
    # No field is required, since a process may get it from another source.
    fields = {
        name: {"type": "typed-dict-field", "schema": _core_schema(field_schema), "required": False}
        for name, field_schema in schema.get("properties", {}).items()
    }
    fields |= {alias: fields[name] for alias, name in schema.get("x-aliases", {}).items()}

    others = _core_schema(schema.get("additionalProperties") or {})
    return {"type": "typed-dict", "fields": fields, "extra_behavior": "allow", "extras_schema": others}
