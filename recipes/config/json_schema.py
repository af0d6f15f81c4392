"""Describes a configuration model as a JSON Schema, which processes publish for tools that do not have the model.

pydantic's own generator is not used. Its schemas contain default values and examples, which can be secrets, and they
describe what a field should look like, not everything that it accepts. Here, a constraint is included only if a value
that violates it is certain to be rejected. A field whose input passes through a custom validator first has none.

Secrets are marked ``writeOnly``. ``x-text`` marks a field that is stored as plain text instead of JSON, and
``x-quoted`` a string that may be either. ``x-entries`` has the types of the entries of a map in the defaults.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Flag
from hashlib import blake2b
from typing import Any, Final

from coord.recipes.config.schema import UNTYPED, Leaf, Node, Record, adapter, is_text

JsonSchema = dict[str, Any]
CoreSchema = Mapping[str, Any]

TYPES: Final = {"int": "integer", "float": "number", "bool": "boolean", "str": "string", "none": "null"}
FORMATS: Final = {
    "date": "date",
    "time": "time",
    "datetime": "date-time",
    "timedelta": "duration",
    "uuid": "uuid",
    "decimal": "decimal",
}
LIMITS: Final = {
    "ge": "minimum",
    "gt": "exclusiveMinimum",
    "le": "maximum",
    "lt": "exclusiveMaximum",
    "min_length": "minLength",
    "max_length": "maxLength",
}
"""These three tables map pydantic's names to those of JSON Schema."""

_COERCIONS: Final = ("coerce_numbers_to_str", "str_strip_whitespace", "strip_whitespace", "val_temporal_unit")
"""pydantic's options that make a string or a date accept more than its schema says."""


def json_schema_of(model: Any, schema: Record) -> JsonSchema:
    """Return the JSON Schema of a model, or of the types of the defaults if there is no model."""
    if schema is UNTYPED and model is dict:
        return {"type": "object", "additionalProperties": {}}
    if model is dict:
        return {"type": "object", "properties": _describe_defaults(schema)}
    if schema.wraps_root:
        root = _Walk().describe(adapter(model).core_schema, schema.fields["root"])
        return {"type": "object", "properties": {"root": root}}
    return _Walk().describe(adapter(model).core_schema, schema)


def _describe_defaults(record: Record) -> dict[str, JsonSchema]:
    return {name: _describe_default(node) for name, node in record.fields.items()}


def _describe_default(node: Node) -> JsonSchema:
    if node.like is None:
        return {"additionalProperties": {}}
    if isinstance(node, Record):
        # The keys of a map can be secrets, so its entries are listed by a digest of their names.
        entries = {entry_digest(name): each for name, each in _describe_defaults(node).items()}
        return _nullable({"type": "object", "x-entries": entries, "additionalProperties": {}})
    if node.like is str:
        return _nullable({"type": "string"}) | {"x-text": True}
    if is_text(node.like):  # it may be stored with or without quotes
        return {"writeOnly": True} if node.secret else {}
    return _nullable(_Walk().describe(adapter(node.like).core_schema, node))


def entry_digest(name: str) -> str:
    """Return the name under which ``x-entries`` lists an entry of a default map."""
    return blake2b(name.encode(errors="replace"), digest_size=8).hexdigest()


def _choices(values: list[Any]) -> JsonSchema:
    return {"enum": values} if all(type(each) in (str, int) for each in values) else {}


def _nullable(schema: JsonSchema) -> JsonSchema:
    return {"anyOf": [schema, {"type": "null"}]}


@dataclass(frozen=True)
class _Walk:
    """The context at one position in a pydantic core schema.

    Attributes:
        definitions: The schemas that can be referred to. Those that enclose this position are left out.
        options: The options of the enclosing models.
        certain: False behind code that can change the input. Only names and descriptions are included there.
    """

    definitions: Mapping[str, CoreSchema] = field(default_factory=dict)
    options: Mapping[str, Any] = field(default_factory=dict)
    certain: bool = True

    def describe(self, core: CoreSchema, node: Node | None) -> JsonSchema:
        """Describe a field. `node` says how it is stored, and is None for a part of a JSON value."""
        found = self._convert(core, node)
        if description := core.get("metadata", {}).get("pydantic_js_updates", {}).get("description"):
            found["description"] = str(description)
        if isinstance(node, Leaf):
            marks = {"x-text": node.text, "x-quoted": node.quoted, "writeOnly": node.secret}
            found |= {name: True for name, marked in marks.items() if marked}
        return found

    def _convert(self, core: CoreSchema, node: Node | None) -> JsonSchema:
        match core["type"]:
            case "definitions":
                definitions = {**self.definitions, **{each["ref"]: each for each in core["definitions"]}}
                return replace(self, definitions=definitions)._convert(core["schema"], node)
            case "definition-ref":
                others = dict(self.definitions)
                target = others.pop(core["schema_ref"], None)
                return {} if target is None else replace(self, definitions=others)._convert(target, node)
            case "model-field" | "dataclass-field" | "typed-dict-field" | "function-after":
                return self._convert(core["schema"], node)
            case "default" if core.get("on_error", "raise") == "raise":
                return self._convert(core["schema"], node)
            case "default" | "function-before" | "function-wrap":
                return replace(self, certain=False)._convert(core["schema"], node)
            case "model" | "dataclass":
                # The constructor of pydantic-settings adds values from other sources, but changes none.
                custom = core.get("custom_init") and core["cls"].__init__.__module__ != "pydantic_settings.main"
                return replace(self._within(core), certain=self.certain and not custom)._convert(core["schema"], node)
            case "model-fields" | "typed-dict":
                return self._within(core)._record(core["fields"], core, node)
            case "dataclass-args":
                return self._record({each["name"]: each for each in core["fields"]}, core, node)
            case "dict":
                entries = node.entries if isinstance(node, Record) else None
                values = self.describe(core.get("values_schema", {"type": "any"}), entries)
                return self._if_certain({"type": "object"}) | {"additionalProperties": values}
            case "nullable":
                return _nullable(self._convert(core["schema"], node))
        return self._if_certain(self._value(core))

    def _within(self, core: CoreSchema) -> _Walk:
        return replace(self, options={**self.options, **core.get("config", {})})

    def _if_certain(self, constraints: JsonSchema) -> JsonSchema:
        return constraints if self.certain else {}

    def _record(self, fields: Mapping[str, CoreSchema], core: CoreSchema, node: Node | None) -> JsonSchema:
        nodes = node.fields if isinstance(node, Record) else {}
        found = self._if_certain({"type": "object"})
        found["properties"] = {name: self.describe(each, nodes.get(name)) for name, each in fields.items()}
        if isinstance(node, Record) and not node.closed:
            extra = core.get("extra_behavior") or self.options.get("extra_fields_behavior")
            if extra == "allow":
                found["additionalProperties"] = {}
            elif not any("validation_alias" in each for each in fields.values()):
                found |= self._if_certain({"additionalProperties": False})
        return found

    def _value(self, core: CoreSchema) -> JsonSchema:
        match kind := core["type"]:
            case "union":
                choices = [each[0] if isinstance(each, tuple) else each for each in core["choices"]]
                return {"anyOf": [self._convert(each, None) for each in choices]}
            case "list" | "set" | "frozenset":
                return {"type": "array", "items": self._convert(core.get("items_schema", {"type": "any"}), None)}
            case "tuple":
                return {"type": "array"}
            case "literal":
                return _choices(core["expected"])
            case "enum" if core["cls"]._missing_.__module__ == "enum" and not issubclass(core["cls"], Flag):
                return _choices([each.value for each in core["members"]])
        if kind not in ("int", "float", "bool") and any(map({**self.options, **core}.get, _COERCIONS)):
            return {}
        if kind in FORMATS:
            return {"type": "string", "format": FORMATS[kind]}
        if kind in TYPES:
            limits = {keyword: core[name] for name, keyword in LIMITS.items() if type(core.get(name)) in (int, float)}
            return {"type": TYPES[kind], **limits}
        return {}
