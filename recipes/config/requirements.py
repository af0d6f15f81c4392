"""The fields that a process needs from the store. It publishes them, so that a tool can refuse to leave one out.

They depend on the other sources of the process, and not only on its model. Two keywords are added to its schema:

- ``x-required`` has the paths that must stay stored while their section is.
- ``x-unclear`` has, for the path of a section, the names that must be stored together with any other part of it; see
  reading/section_defaults.py. The keys of a map can be secrets, so these names are digests.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from coord.errors import ConfigInvalid
from coord.recipes._base.records import none_if_invalid
from coord.recipes.config.checks import describe_processes
from coord.recipes.config.json_schema import JsonSchema, entry_digest
from coord.recipes.config.keys import Texts
from coord.recipes.config.model.nodes import Record
from coord.recipes.config.model.paths import enclosing_paths
from coord.recipes.config.published import Published, path_with_names, schema_at, without_null
from coord.recipes.config.reading.encoding import json_or_text
from coord.recipes.config.reading.own_sources import OwnSources
from coord.recipes.config.reading.section_defaults import describe_unclear, unclear_names
from coord.recipes.config.reading.sources import Layers

# --- In the process


def requirements_of(layers: Layers, described: JsonSchema) -> JsonSchema:
    """Return the keywords to add to the JSON Schema of a model."""
    needs = _Needs(layers)
    keywords = {
        "x-required": list(needs.required(described, layers.schema, "")),
        "x-unclear": dict(needs.unclear(layers.schema, "")),
    }
    return {name: value for name, value in keywords.items() if value}


class _Needs:
    """Finds the fields that no source other than the store sets."""

    def __init__(self, layers: Layers) -> None:
        self._schema = layers.schema
        self._own = OwnSources(layers.schema)
        self._values, _ = layers.stack({})
        self._set_paths = {*self._values, *enclosing_paths(self._values)}

    def required(self, described: JsonSchema, record: Record, section: str) -> Iterator[str]:
        """Yield the required paths in a nested model. The entries of maps are not searched."""
        described = without_null(described)
        if record.is_map or "type" not in described:  # without a type, a validator may supply the fields
            return

        declared = set(described.get("required", ()))
        for name, node in record.fields.items():
            path = f"{section}/{name}".removeprefix("/")
            is_supplied = path in self._set_paths or bool(self._own.values_at(path))

            inner = []
            if isinstance(node, Record) and (name in declared or not _has_default_instance(node)):
                inner = list(self.required(described.get("properties", {}).get(name, {}), node, path))
            yield from inner

            # A section that another source has begun must be completed by the store.
            is_incomplete = is_supplied and any(below.rpartition("/")[0] == path for below in inner)
            if is_incomplete or (name in declared and not is_supplied):
                yield path

    def unclear(self, record: Record, section: str) -> Iterator[tuple[str, list[str]]]:
        """Yield the path of each section whose default would be unclear, with the digests of the names."""
        for name, node in record.fields.items():
            path = f"{section}/{name}".removeprefix("/")
            if node.default is not None and path not in self._values:
                with suppress(ConfigInvalid):  # the default cannot be created
                    if names := unclear_names(path, self._schema, self._own, self._set_paths):
                        yield path, [entry_digest(name) for name in names]
            if isinstance(node, Record) and not node.is_map:
                yield from self.unclear(node, path)


def _has_default_instance(record: Record) -> bool:
    """Return whether the default of an optional section may supply its fields."""
    if record.default is None:
        return False
    with suppress(Exception):  # a factory may raise anything
        return not record.nullable or record.default() is not None
    return True


# --- In a tool


def check_requirements(before: Texts, after: Texts, published: Published) -> None:
    """Raise `ConfigInvalid` if a change would leave a process without a field that it needs from the store."""
    for schema, names in published:
        if problem := _new_problem(schema, before, after):
            raise ConfigInvalid(f"{problem} (for {describe_processes(names)})")


@none_if_invalid
def _new_problem(schema: Any, before: Texts, after: Texts) -> str | None:
    if "x-required" not in schema and "x-unclear" not in schema:
        return None
    old = _Stored(before, schema)
    new = _Stored(after, schema)

    for path in schema.get("x-required", ()):
        if path in old.paths and path not in new.paths and new.has_section(path.rpartition("/")[0]):
            return f"{path} would be deleted, but is required"

    for section, digests in schema.get("x-unclear", {}).items():
        if missing := new.missing_in(section, digests) - old.missing_in(section, digests):
            return describe_unclear(section, [name for name in new.fields_of(section) if entry_digest(name) in missing])
    return None


class _Stored:
    """The paths that some raw values set, including those inside JSON objects, as one process names them."""

    def __init__(self, texts: Texts, schema: Any) -> None:
        self._schema = schema
        parsed = {path: json_or_text(text) for path, text in texts.items()}
        self._values = {path_with_names(schema, path) or path: value for path, value in _with_entries(parsed, "")}
        self.paths = {*self._values, *enclosing_paths(self._values)}

    def has_section(self, path: str) -> bool:
        """Return whether a section is stored, and is not null. "" is the whole model."""
        return not path or (path in self.paths and self._values.get(path, {}) is not None)

    def fields_of(self, section: str) -> list[str]:
        """Return the declared fields of a section. A map or a union has none."""
        return list(without_null(schema_at(self._schema, section) or {}).get("properties", ()))

    def missing_in(self, section: str, digests: list[str]) -> set[str]:
        """Return the digests of the names that a section lacks, if only a part of it is stored."""
        is_whole = section in self._values and not self.fields_of(section)
        if is_whole or not self.has_section(section):
            return set()

        stored = (path.rpartition("/") for path in self.paths)
        return set(digests) - {entry_digest(name) for parent, _, name in stored if parent == section}


def _with_entries(values: Mapping[str, Any], prefix: str) -> Iterator[tuple[str, Any]]:
    for name, value in values.items():
        yield prefix + name, value
        if isinstance(value, dict):
            yield from _with_entries(value, f"{prefix}{name}/")
