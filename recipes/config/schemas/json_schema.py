"""Describes a configuration model as a JSON Schema, which processes publish for tools that do not have the model.

pydantic's own generator is not used. Its schemas contain default values and examples, which can be secrets, and they
describe what a field should look like, not everything that it accepts. Here, a constraint is included only if a value
that violates it is certain to be rejected. A field whose input passes through a custom validator first has none.

Secrets are marked ``writeOnly``. ``x-text`` marks a field that is stored as plain text instead of JSON, and
``x-quoted`` a string that may be either. ``x-entries`` has the types of the entries of a map in the defaults.
``x-aliases`` has the field that each alias means, and ``x-parts`` marks a value that accepts any keys below it.
``x-model`` marks the schema of a model, whose text fields keep any quotes. ``x-types`` tells text from numbers and
booleans everywhere in a model, also behind validators; see model/expected.py. requirements.py adds more keywords.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import Flag
from functools import cache
from types import CodeType, FunctionType
from typing import Any, Final

from coord.recipes.config.model.expected import CoreSchema, Expected, outline
from coord.recipes.config.model.nodes import UNTYPED, Leaf, Node, Record
from coord.recipes.config.model.type_info import adapter, is_text
from coord.recipes.config.model.values import SCALARS
from coord.recipes.config.schemas.published import entry_digest

type JsonSchema = dict[str, Any]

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

    marks = {"x-model": True, "x-types": outline(schema.expected)}
    if schema.wraps_root:  # a `RootModel` of a single value, which is stored as the field "root"
        root = _Walk().describe(adapter(model).core_schema, schema.fields["root"])
        return {"type": "object", "properties": {"root": root}} | marks
    return _Walk().describe(adapter(model).core_schema, schema) | marks


def declares_secrets(model: Any, schema: Node) -> bool:
    """Return whether `json_schema_of` would mark a secret. Without a model, this does not import pydantic."""
    if model is not dict:
        return _holds_secret(adapter(model).core_schema, {})
    if isinstance(schema, Record):
        return any(declares_secrets(model, node) for node in schema.fields.values())
    return schema.secret


def _describe_defaults(record: Record) -> dict[str, JsonSchema]:
    return {name: _describe_default(node) for name, node in record.fields.items()}


def _describe_default(node: Node) -> JsonSchema:
    """Describe a field whose type, `node.like`, is implied by its default."""
    if node.like is None:  # the default implies no type, so any value and any field below it is accepted
        return {"additionalProperties": {}}

    if isinstance(node, Record):
        # The keys of a map can be secrets, so its entries are listed by a digest of their names.
        entries = {entry_digest(name): entry for name, entry in _describe_defaults(node).items()}
        return _nullable({"type": "object", "x-entries": entries, "additionalProperties": {}})

    if node.like is str:
        return _nullable({"type": "string"}) | {"x-text": True}
    if is_text(node.like):  # it may be stored with or without quotes
        return {"writeOnly": True} if node.secret else {}
    return _nullable(_Walk().describe(adapter(node.like).core_schema, node))


def _choices(values: list[Any]) -> JsonSchema:
    """Return an ``enum`` of the values, or no constraint unless all of them are strings or integers."""
    if all(type(value) in (str, int) for value in values):
        return {"enum": values}
    return {}


def _nullable(schema: JsonSchema) -> JsonSchema:
    return {"anyOf": [schema, {"type": "null"}]}


def _holds_secret(core: CoreSchema | None, definitions: Mapping[str, CoreSchema]) -> bool:
    """Return whether a secret type occurs anywhere in a core schema."""
    return any(map(_implies_secret, _parts(core, definitions)))


def _parts(core: CoreSchema | None, definitions: Mapping[str, CoreSchema]) -> Iterator[object]:
    """Yield the classes, functions and other objects in a core schema."""
    pending: list[Any] = [core]
    searched: set[int] = set()  # models and their defaults may contain themselves
    while pending:
        part = pending.pop()
        if type(part) in SCALARS or id(part) in searched:
            continue
        searched.add(id(part))

        if type(part) is dict:
            pending += part.values()
            pending.append(definitions.get(str(part.get("schema_ref"))))
        elif type(part) in (list, tuple):
            pending += part
        else:
            yield part


def _implies_secret(part: object) -> bool:
    """Return whether a class or a function in a core schema belongs to a secret type."""
    if isinstance(part, FunctionType):
        return part.__code__ in _functions_of_secret()
    return isinstance(part, type) and hasattr(part, "get_secret_value")


@cache
def _functions_of_secret() -> list[CodeType]:
    """Return the functions in the schema of `Secret[T]`, which does not name that class. Their names are private."""
    from pydantic import Secret

    parts = _parts(adapter(Secret[int]).core_schema, {})
    return [part.__code__ for part in parts if isinstance(part, FunctionType)]


def _is_required(member: CoreSchema) -> bool:
    """Return whether a field of a model, a dataclass or a TypedDict has to be given."""
    return bool(member.get("required", True) and member.get("init", True) and member["schema"]["type"] != "default")


def _has_keys(schema: JsonSchema) -> bool:
    """Return whether a schema describes the keys below its field, which then have marks of their own."""
    if "anyOf" in schema:
        return schema == _nullable(schema["anyOf"][0]) and _has_keys(schema["anyOf"][0])
    return "properties" in schema or "additionalProperties" in schema


@dataclass(frozen=True)
class _Walk:
    """The context at one position in a pydantic core schema.

    Attributes:
        definitions: The schemas that can be referred to.
        enclosing: The names of the definitions that enclose this position.
        options: The options of the enclosing models.
        certain: False behind code that can change the input. Only names and descriptions are included there.
    """

    definitions: Mapping[str, CoreSchema] = field(default_factory=dict)
    enclosing: tuple[str, ...] = ()
    options: Mapping[str, Any] = field(default_factory=dict)
    certain: bool = True

    def describe(self, core: CoreSchema, node: Node | None) -> JsonSchema:
        """Describe a field. `node` says how it is stored, and is None for a part of a JSON value."""
        schema = self._convert(core, node)
        if not schema and isinstance(node, Leaf) and node.text and node.nullable:
            schema = _nullable(schema)  # a plain validator hides that the field is optional

        # Where the description ends, the value is secret as a whole if any part of it is.
        if not _has_keys(schema) and _holds_secret(core, self.definitions):
            if not schema and not isinstance(node, Leaf):
                schema["x-parts"] = True  # only an empty schema accepts keys below it without this mark
            schema["writeOnly"] = True

        if description := core.get("metadata", {}).get("pydantic_js_updates", {}).get("description"):
            schema["description"] = str(description)
        if isinstance(node, Leaf):
            may_be_text = not node.text and not node.numeric and schema.get("type") != "array"
            may_have_quotes = may_be_text and Expected((), dict(self.definitions)).any_of([core]).takes_only_text()
            marks = {"x-text": node.text, "x-quoted": node.quoted or may_have_quotes, "writeOnly": node.secret}
            marks["x-parts"] = bool(node.members and schema)  # an empty schema accepts them anyway
            schema |= {name: True for name, marked in marks.items() if marked}
        elif isinstance(node, Record) and node.is_map and schema and not _has_keys(schema):
            schema["x-parts"] = True  # a map whose entries are not described, such as an `OrderedDict`
        return schema

    def _convert(self, core: CoreSchema, node: Node | None) -> JsonSchema:
        """Translate the core schemas that refer to or wrap another one, or have fields. `_value` does the rest."""
        match core["type"]:
            case "definitions":
                added = {definition["ref"]: definition for definition in core["definitions"]}
                return replace(self, definitions={**self.definitions, **added})._convert(core["schema"], node)
            case "definition-ref":
                # A definition is not available inside itself, which ends the walk of a recursive model.
                name = core["schema_ref"]
                if name in self.enclosing or name not in self.definitions:
                    return {}
                return replace(self, enclosing=(*self.enclosing, name))._convert(self.definitions[name], node)
            case "model-field" | "dataclass-field" | "typed-dict-field" | "function-after":
                return self._convert(core["schema"], node)
            case "default" if core.get("on_error", "raise") == "raise":
                return self._convert(core["schema"], node)
            case "default" | "function-before" | "function-wrap":
                # These can replace the input, so a value that violates the inner schema may still be accepted.
                return replace(self, certain=False)._convert(core["schema"], node)
            case "model" | "dataclass":
                # The constructor of pydantic-settings adds values from other sources, but changes none.
                custom_init = core.get("custom_init") and core["cls"].__init__.__module__ != "pydantic_settings.main"
                inside = replace(self._within(core), certain=self.certain and not custom_init)
                return inside._convert(core["schema"], node)
            case "model-fields" | "typed-dict":
                return self._within(core)._record(core["fields"], core, node)
            case "dataclass-args":
                return self._record({argument["name"]: argument for argument in core["fields"]}, core, node)
            case "dict":
                entries = node.entries if isinstance(node, Record) else None
                values = self.describe(core.get("values_schema", {"type": "any"}), entries)
                return self._if_certain({"type": "object"}) | {"additionalProperties": values}
            case "nullable":
                return _nullable(self._convert(core["schema"], node))
        return self._if_certain(self._value(core))

    def _within(self, core: CoreSchema) -> _Walk:
        """Return the context inside a model, whose options override those of the enclosing ones."""
        return replace(self, options={**self.options, **core.get("config", {})})

    def _if_certain(self, constraints: JsonSchema) -> JsonSchema:
        return constraints if self.certain else {}

    def _record(self, fields: Mapping[str, CoreSchema], core: CoreSchema, node: Node | None) -> JsonSchema:
        """Describe the fields of a model, a dataclass or a TypedDict."""
        nodes = node.fields if isinstance(node, Record) else {}
        schema = self._if_certain({"type": "object"})
        schema["properties"] = {name: self.describe(member, nodes.get(name)) for name, member in fields.items()}
        if required := [name for name, member in fields.items() if _is_required(member)]:
            schema |= self._if_certain({"required": required})
        if isinstance(node, Record) and node.spellings:
            schema["x-aliases"] = {word: name for word, (name, *_) in node.spellings.items() if word != name}
        if not isinstance(node, Record) or node.closed:  # a closed record drops unknown fields
            return schema

        # Unknown fields reach the model, which allows or forbids them. An unknown name might be an alias, however.
        extra = core.get("extra_behavior") or self.options.get("extra_fields_behavior")
        if extra == "allow":
            is_secret = _holds_secret(core.get("extras_schema"), self.definitions)
            schema["additionalProperties"] = {"writeOnly": True, "x-parts": True} if is_secret else {}
        elif extra == "forbid" and not any("validation_alias" in member for member in fields.values()):
            schema |= self._if_certain({"additionalProperties": False})
        return schema

    def _value(self, core: CoreSchema) -> JsonSchema:
        """Describe a union, a collection, a choice or a scalar. Any other type gets no constraint."""
        kind = core["type"]
        match kind:
            case "union":
                # A choice is either a schema, or a pair of a schema and a label.
                choices = [choice[0] if isinstance(choice, tuple) else choice for choice in core["choices"]]
                return {"anyOf": [self._convert(choice, None) for choice in choices]}
            case "list" | "set" | "frozenset":
                return {"type": "array", "items": self._convert(core.get("items_schema", {"type": "any"}), None)}
            case "tuple":
                items = [self._convert(item, None) for item in core["items_schema"]]
                if core.get("variadic_item_index") is None:
                    return {"type": "array", "prefixItems": items}
                return {"type": "array", "items": items[0] if len(items) == 1 else {}}
            case "literal":
                return _choices(core["expected"])
            case "enum" if core["cls"]._missing_.__module__ == "enum" and not issubclass(core["cls"], Flag):
                # With its own `_missing_`, or as a `Flag`, an enum also accepts other values than its members.
                return _choices([member.value for member in core["members"]])

        options = {**self.options, **core}
        if kind not in ("int", "float", "bool") and any(options.get(name) for name in _COERCIONS):
            return {}

        if kind in FORMATS:
            return {"type": "string", "format": FORMATS[kind]}
        if kind in TYPES:
            limits = {keyword: core[name] for name, keyword in LIMITS.items() if type(core.get(name)) in (int, float)}
            return {"type": TYPES[kind], **limits}
        return {}
