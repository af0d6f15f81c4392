"""The fields that a process needs from the store. It publishes them, so that a tool can refuse to leave one out.

They depend on the other sources of the process, and not only on its model. These keywords are added to its schema:

- ``x-required`` has the paths that must stay stored while their section is.
- ``x-unclear`` has, for the path of a section, the names that must be stored together with any other part of it; see
  reading/section_defaults.py. The keys of a map can be secrets, so these names are digests.
- ``x-filled`` has, for the path of a map, the digests of the paths that it has without any stored value.
- ``x-own`` has the same for the sources of a settings class, which a stored map cannot replace.
- ``x-inherited`` has, for the path of a map, the paths that a section in one of its entries gets from its default.
- ``x-dropped`` lists the maps that can lose their default entries if single ones are stored; see
  reading/section_defaults.py. Each has its ``path``, in which ``*`` is any entry, and the digests of its ``entries``.
  If it has ``unless_split``, it keeps them as long as the map at that path is not stored as a whole.
- ``x-flags`` has the digests of the paths that a file makes booleans, if there is no model.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from coord.recipes.config.model.nodes import Record, models_in, sections_of
from coord.recipes.config.model.paths import enclosing_paths, parent_paths
from coord.recipes.config.model.values import given_fields, given_paths
from coord.recipes.config.reading.own_sources import OwnSources, has_own_sources
from coord.recipes.config.reading.section_defaults import default_of, filled_maps, lookup_in, unclear_names
from coord.recipes.config.reading.sources import Layers
from coord.recipes.config.schemas.json_schema import JsonSchema, json_schema_of
from coord.recipes.config.schemas.published import (
    entry_digest,
    without_null,
)


def lasting_schema_of(layers: Layers) -> JsonSchema:
    """Return the JSON Schema of a model, with the keywords that also apply while no process is running."""
    flags = sorted(entry_digest(path) for path, hint in layers.hints.items() if isinstance(hint, bool))
    keywords = {"x-flags": flags} if layers.model is dict else _Needs(layers).keywords()
    return json_schema_of(layers.model, layers.schema) | {name: value for name, value in keywords.items() if value}


def requirements_of(layers: Layers, described: JsonSchema) -> JsonSchema:
    """Return ``x-required``, which only a running process adds: the next release may need other fields."""
    required = list(_Needs(layers).required(described, layers.schema, ""))
    return {"x-required": required} if required else {}


def has_section_limits(layers: Layers) -> bool:
    """Return whether a default, or a settings class in the model, restricts what may be stored in a section."""
    if not layers.can_conflict and not has_own_sources(layers.schema):
        return False
    needs = _Needs(layers)
    return any(needs.unclear()) or any(needs.own_entries()) or any(needs.dropped())


class _Needs:
    """Finds the fields that no source other than the store sets."""

    def __init__(self, layers: Layers) -> None:
        self._schema = layers.with_all_defaults()
        self._own = OwnSources(layers.schema)
        self._values, _ = layers.stack({})
        self._set_paths = {*self._values, *enclosing_paths(self._values)}

    def keywords(self) -> JsonSchema:
        """Return the keywords about sections."""
        return {
            "x-filled": dict(self.filled()),
            "x-inherited": dict(self.inherited()),
            "x-dropped": list(self.dropped()),
            "x-unclear": dict(self.unclear()),
            "x-own": dict(self.own_entries()),
        }

    def filled(self) -> Iterator[tuple[str, list[str]]]:
        """Yield the path of each map that has entries without any stored value, with the digests of the paths in it."""
        given = lookup_in(self._values)
        for path, node in sections_of(self._schema):
            if isinstance(node, Record) and node.entries is not None:
                paths = set(given_paths(given(path)))
                if path not in self._values:
                    for holder in (path, *parent_paths(path)):
                        paths.update(given_paths(lookup_in({holder: default_of(holder, self._schema)})(path)))
                if paths:
                    yield path, sorted(map(entry_digest, paths))

    def inherited(self) -> Iterator[tuple[str, list[str]]]:
        """Yield the path of each map of models, with the declared fields that the defaults of their sections set."""
        for path, node in sections_of(self._schema):
            if isinstance(node, Record) and isinstance(entry := node.entries, Record):
                sections = [name for name, inner in sections_of(entry) if models_in(inner)]
                if paths := [f"{name}/{field}" for name in sections for field in given_fields(default_of(name, entry))]:
                    yield path, paths

    def dropped(self) -> Iterator[JsonSchema]:
        """Yield the maps whose default does not apply below single entries, as ``x-dropped`` has them."""

        def describe(path: str, default: Any) -> JsonSchema:
            return {"path": path, "entries": sorted(entry_digest(str(name)) for name in default)}

        for path, node in sections_of(self._schema):
            for below, default in filled_maps(path, self._schema).items() if node.derive else ():
                if below not in self._set_paths and not self._own.values_at(below):
                    yield describe(below, default)

            if isinstance(node, Record) and isinstance(entry := node.entries, Record):
                is_whole = path in self._values or (node.default is not None and not node.derive)
                for section, _ in sections_of(entry):
                    for below, default in filled_maps(section, entry).items():
                        yield describe(f"{path}/*/{below}", default) | ({} if is_whole else {"unless_split": path})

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

    def unclear(self) -> Iterator[tuple[str, list[str]]]:
        """Yield the path of each section whose default would be unclear, with the digests of the names."""
        for path, node in sections_of(self._schema):
            if node.default is not None and path not in self._values and self._own.values_at(path):
                given = lookup_in(self._values)(path) or {}
                if names := unclear_names(path, given, self._schema, self._own):
                    yield path, list(map(entry_digest, names))

    def own_entries(self) -> Iterator[tuple[str, list[str]]]:
        """Yield the path of each map that a settings class fills by itself, with the digests of the paths in it."""
        for path, node in sections_of(self._schema):
            if not models_in(node) and (entries := self._own.entries_below(path)):
                yield path, sorted(map(entry_digest, entries))


def _has_default_instance(record: Record) -> bool:
    """Return whether the default of an optional section may supply its fields."""
    if record.default is None:
        return False
    with suppress(Exception):  # a factory may raise anything
        return not record.nullable or record.default() is not None
    return True
