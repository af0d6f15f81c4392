"""Classifies stored values by the configuration schemas that processes publish. Schemas are untrusted."""

from __future__ import annotations

import json
import operator
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple
from urllib.parse import unquote_to_bytes

from coord._core.model import KeyValue
from coord.recipes.config.schemas.published import has_secret, is_nullable, known_schema_at, without_null

SCHEMAS: Final = b"coord/config-schemas/"

LASTING_SECRETS: Final = "secrets-"
"""How the name of a schema begins if it has only the secret fields of a model, and no lease."""

_NOT_ABOUT_SECRETS: Final = frozenset(
    {"description", "required", "x-types", "x-filled", "x-inherited", "x-dropped", "x-unclear", "x-own", "x-flags"}
)
_HISTORY: Final = b"coord/config/"
_MAX_SCHEMAS: Final = 1000
_MALFORMED: Final = (ValueError, LookupError, TypeError, AttributeError, RecursionError)
_TYPES: Final = {"integer": (int,), "number": (int, float), "boolean": (bool,)}
_LIMITS: Final = {
    "minimum": operator.ge,
    "exclusiveMinimum": operator.gt,
    "maximum": operator.le,
    "exclusiveMaximum": operator.lt,
}


class _Published(NamedTuple):
    prefix: bytes
    schema: Any
    has_secret: bool


class SchemaIndex:
    """The schemas that have been seen. They are kept after their processes end, so a secret stays marked.

    Args:
        limit: How many schemas to keep, or None for all. The oldest are forgotten first. The lasting lists of secrets
            are always kept, and do not count.
    """

    def __init__(self, limit: int | None = _MAX_SCHEMAS) -> None:
        self._limit = limit
        self._schemas: dict[bytes, _Published] = {}
        self._forgettable: deque[bytes] = deque()  # their keys, oldest first

    def __contains__(self, schema_key: bytes) -> bool:
        return schema_key in self._schemas

    def add(self, item: KeyValue) -> None:
        """Record a key if it is a schema, in the reader's namespace or in one within it."""
        if SCHEMAS not in item.key:
            return

        try:
            schema = json.loads(item.value)
        except _MALFORMED:
            return

        is_lasting = item.key.rpartition(b"/")[2].startswith(LASTING_SECRETS.encode())
        if item.key not in self._schemas and not is_lasting:
            self._forgettable.append(item.key)
        self._schemas[item.key] = _Published(_prefix_in(item.key, SCHEMAS), schema, has_secret(schema))

        if self._limit is not None and len(self._forgettable) > self._limit:
            del self._schemas[self._forgettable.popleft()]

    def knows(self, key: bytes) -> bool:
        """Return whether any schema describes the value of a key."""
        return bool(self._known_fields(key))

    def is_secret(self, key: bytes) -> bool:
        """Return whether any schema marks the value of a key, or a part of it, as secret.

        In a configuration with secrets, a key that no schema knows is secret too: it may be a password's former name.
        """
        with_secrets = tuple(published.prefix for published in self._schemas.values() if published.has_secret)

        if _HISTORY in key:  # an entry contains all keys, including those of configurations further down
            described = _prefix_in(key, _HISTORY)
            if any(prefix.startswith(described) for prefix in with_secrets):
                return True
            if self._is_secret_field(described, with_secrets):
                return True

        return self._is_secret_field(key, with_secrets)

    def _is_secret_field(self, key: bytes, with_secrets: tuple[bytes, ...]) -> bool:
        if known := self._known_fields(key):
            return has_secret(known)
        return key.startswith(with_secrets)

    def is_optional(self, key: bytes) -> bool:
        """Return whether a key is an entry of a map with secrets or may be None, so that a field below creates it."""
        with suppress(*_MALFORMED):
            parents = map(without_null, self._known_fields(key.rpartition(b"/")[0]))
            is_entry = any(has_secret(parent.get("additionalProperties")) for parent in parents)
            return is_entry or any(map(is_nullable, self._known_fields(key)))
        return False

    def is_plain(self, key: bytes, text: str) -> bool:
        """Return whether the text is harmless: a number, a boolean or a member of an enumeration.

        At least one schema must know the field, and all that do must accept the text.
        """
        with suppress(*_MALFORMED):
            fields = [field for field in self._fields(key) if field]
            return bool(fields) and all(_accepts(field, text) for field in fields)
        return False

    def _known_fields(self, key: bytes) -> list[Any]:
        return [field for field in self._fields(key) if field not in (None, False)]

    def _fields(self, key: bytes) -> Iterator[Any]:
        """Yield what each schema whose prefix contains the key says about it."""
        for prefix, schema, _ in self._schemas.values():
            if key.startswith(prefix):
                with suppress(*_MALFORMED):
                    yield known_schema_at(schema, key.removeprefix(prefix).decode(errors="replace"))


def _prefix_in(key: bytes, root: bytes) -> bytes:
    """Return the prefix of the configuration that a key below `root` belongs to, with its namespace.

    The namespace comes before `root`, and the prefix is quoted in the segment after it.
    """
    namespace, _, rest = key.rpartition(root)
    quoted, _, _ = rest.partition(b"/")
    return namespace + unquote_to_bytes(quoted)


def only_secrets(schema: Any) -> Any:
    """Return a schema without its plain fields and its descriptions, or None if it has no secret."""
    if not has_secret(schema):
        return None

    kept = {name: part for name, part in schema.items() if name not in _NOT_ABOUT_SECRETS}
    if "anyOf" in schema:
        kept["anyOf"] = [only_secrets(choice) or choice for choice in schema["anyOf"]]
    if "properties" in schema:
        fields = {name: only_secrets(field) for name, field in schema["properties"].items()}
        kept["properties"] = {name: field for name, field in fields.items() if field}
    return kept


def _accepts(schema: Any, text: str) -> bool:
    """Return whether a text is a member of the schema's enumeration, or a number or boolean within its limits."""
    if "anyOf" in schema:
        return any(_accepts(alternative, text) for alternative in schema["anyOf"])
    if "enum" in schema:
        return any(text in (member, json.dumps(member)) for member in schema["enum"])

    try:
        value = json.loads(text.lower())
    except ValueError:
        return False

    if type(value) not in _TYPES.get(schema.get("type"), ()):  # `isinstance` would count a bool as an int
        return False
    return all(holds(value, schema[name]) for name, holds in _LIMITS.items() if name in schema)
