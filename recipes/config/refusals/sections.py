"""Refuses a change that leaves out a required field, or cannot follow the rule for merging.

The keywords that it reads are explained in schemas/requirements.py.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from coord.errors import ConfigInvalid
from coord.recipes._base.records import none_if_invalid
from coord.recipes.config.keys import Texts
from coord.recipes.config.model.paths import enclosing_paths, parent_paths
from coord.recipes.config.model.values import given_paths
from coord.recipes.config.reading.own_sources import describe_own_entries
from coord.recipes.config.reading.section_defaults import describe_unclear
from coord.recipes.config.reading.sources import Layers
from coord.recipes.config.reading.spellings import json_or_text
from coord.recipes.config.schemas.published import (
    Published,
    describe_processes,
    entry_digest,
    path_with_names,
    schema_at,
    without_null,
)
from coord.recipes.config.schemas.requirements import has_section_limits, lasting_schema_of


def check_requirements(before: Texts, after: Texts, published: Published) -> None:
    """Raise `ConfigInvalid` if a change would leave a process without a field that it needs from the store."""
    for schema, names in published:
        if problem := _new_problem(schema, before, after):
            raise ConfigInvalid(f"{problem} (for {describe_processes(names)})")


def check_sections(layers: Layers, before: Texts, after: Texts) -> None:
    """Like `check_requirements`, with the writer's own model."""
    is_at_risk = before != after and has_section_limits(layers)
    if is_at_risk and (problem := _new_problem(lasting_schema_of(layers), before, after)):
        raise ConfigInvalid(problem)


def would_extend(path: str, mapping: Mapping[Any, Any], schemas: Iterable[Any]) -> bool:
    """Return whether a process would have more in its map than a mapping gives, if that were split into keys."""
    return any(_keeps_entries(schema, path, mapping) for schema in schemas)


@none_if_invalid
def _keeps_entries(schema: Any, path: str, mapping: Mapping[Any, Any]) -> bool:
    named = path_with_names(schema, path)
    digests = {*schema.get("x-filled", {}).get(named, ()), *schema.get("x-own", {}).get(named, ())}
    for dropped in schema.get("x-dropped", ()):
        if _matches(named or path, dropped["path"]) and not _is_filled(schema, named or path):
            digests.update(dropped["entries"])
    inherited = schema.get("x-inherited", {}).get(named, ())
    if not digests and not inherited:
        return False

    entries = schema_at(schema, path)
    given = {path_with_names(entries, below) or below for below in given_paths(mapping)}
    enclosing = enclosing_paths(given)
    fields = (f"{name}/{field}" for name in mapping for field in inherited)
    inherits = any(field not in given and field.rpartition("/")[0] in enclosing for field in fields)
    return inherits or not digests.issubset(map(entry_digest, given))


@none_if_invalid
def _new_problem(schema: Any, before: Texts, after: Texts) -> str | None:
    if schema.keys().isdisjoint(("x-required", "x-unclear", "x-own", "x-dropped")):
        return None
    old = _Stored(before, schema)
    new = _Stored(after, schema)

    for path in schema.get("x-required", ()):
        if path in old.paths and path not in new.paths and new.has_section(path.rpartition("/")[0]):
            return f"{path} would be deleted, but is required"

    for section, digests in schema.get("x-unclear", {}).items():
        if missing := new.missing_in(section, digests) - old.missing_in(section, digests):
            return describe_unclear(section, [name for name in new.fields_of(section) if entry_digest(name) in missing])

    for section, digests in schema.get("x-own", {}).items():
        is_changed = old.object_at(section) != new.object_at(section)
        if is_changed and new.object_at(section) is not None and set(digests) - new.digests_in(section):
            return describe_own_entries(section)

    for dropped in schema.get("x-dropped", ()):
        if "unless_split" in dropped and new.object_at(dropped["unless_split"]) is None:
            continue
        begun = new.partial_maps(dropped["path"]) - old.partial_maps(dropped["path"])
        if any(set(dropped["entries"]) - new.digests_in(path) and not _is_filled(schema, path) for path in begun):
            path = dropped["path"]  # it does not have the key of an entry, which may be a secret
            return (
                f"{path} would lose its default entries if only single entries were stored; assign the whole map, "
                f"or assign {{}} to {path} as well if the other entries are to go"
            )
    return None


def _matches(path: str, pattern: str) -> bool:
    names, wanted = path.split("/"), pattern.split("/")
    return len(names) == len(wanted) and all(word in (name, "*") for name, word in zip(names, wanted, strict=True))


def _is_filled(schema: Any, path: str) -> bool:
    """Return whether a lower source, or the default of the map around it, gives a value to a path in an entry."""
    filled = schema.get("x-filled", {})
    return any(entry_digest(path.removeprefix(above + "/")) in filled.get(above, ()) for above in parent_paths(path))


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
        return set() if is_whole or not self.has_section(section) else set(digests) - self.digests_in(section)

    def partial_maps(self, pattern: str) -> set[str]:
        """Return the paths that match a pattern, and of which only single entries are stored."""
        return {path for path in self.paths - self._values.keys() if _matches(path, pattern)}

    def object_at(self, section: str) -> dict[str, Any] | None:
        """Return the object as which a section is stored, or None."""
        value = self._values.get(section)
        return value if isinstance(value, dict) else None

    def digests_in(self, section: str) -> set[str]:
        """Return the digests of the stored paths within a section."""
        return {entry_digest(path.removeprefix(section + "/")) for path in self.paths if path.startswith(section + "/")}


def _with_entries(values: Mapping[str, Any], prefix: str) -> Iterator[tuple[str, Any]]:
    for name, value in values.items():
        yield prefix + name, value
        if isinstance(value, dict):
            yield from _with_entries(value, f"{prefix}{name}/")
