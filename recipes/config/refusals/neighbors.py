"""Refuses an update that would reset fields that it does not name.

- pydantic ignores the default of a section that has any value, so reading/merging.py reproduces it. It cannot do so
  for an instance of a subclass, a factory that uses other fields, or a validator that converts a value each time.
- A union is stored as one value, which a mapping with only some of its fields would replace.

To find out, a field is assigned the value that it already has. With a new value, a validator may rightly change others.

Without a model, any path is a field, so one that leads into a list would replace or remove the whole list.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from coord._core.model import Default
from coord.errors import ConfigInvalid, UsageError
from coord.recipes.config.edits import without_paths
from coord.recipes.config.model.aliases import named_path, respell, spellings_of
from coord.recipes.config.model.nodes import Record, leaf_at
from coord.recipes.config.model.paths import enclosing_paths, nest, parent_paths
from coord.recipes.config.model.values import as_record, given_fields, value_at
from coord.recipes.config.reading.encoding import json_values
from coord.recipes.config.reading.flattening import flatten
from coord.recipes.config.reading.sources import Layers
from coord.recipes.config.reading.unions import members_of


def check_neighbors(layers: Layers, texts: Mapping[str, str], requested: Mapping[str, Any]) -> None:
    """Refuse to assign the requested values on top of `texts` if that would reset other fields, or discard a list."""
    if layers.model is dict:
        _check_lists(layers, texts, requested)
    else:
        _check_first_keys(layers, texts, requested)
        _check_unions(layers, texts, requested)


# --- A path into a list


def _check_lists(layers: Layers, texts: Mapping[str, str], requested: Mapping[str, Any]) -> None:
    """Refuse to assign a path below a list, or to remove a part of a stored list."""
    suspects: set[str] = set()  # the paths at which a list would be lost
    for path, value in requested.items():
        parents = set(parent_paths(path))
        if requested.keys() & parents:
            continue  # the caller replaces the whole value

        if isinstance(value, Default):
            suspects |= texts.keys() & parents
        else:
            suspects |= parents
    if not suspects:
        return

    try:
        current = layers.build(texts).value
    except ConfigInvalid:
        return  # the update may be the repair

    for path in sorted(suspects):
        items = value_at(current, path)
        if isinstance(items, list) and items:
            raise ConfigInvalid(f"the items of a list have no paths; assign {path} as a whole")


# --- The first key in a section


def _check_first_keys(layers: Layers, texts: Mapping[str, str], requested: Mapping[str, Any]) -> None:
    assigned = [path for path, value in requested.items() if not isinstance(value, Default)]
    added = [path for path in assigned if "/" in path and path not in texts]
    if not added:
        return

    stored_sections = {named_path(layers.schema, path) for path in enclosing_paths(texts)}
    first_keys = [path for path in added if path.rpartition("/")[0] not in stored_sections]
    if not first_keys:
        return

    try:
        changed = _changed_by_storing(first_keys, layers, texts)
    except ConfigInvalid, ValueError:
        return  # there is nothing to compare

    if reset := sorted(changed - requested.keys() - enclosing_paths(requested)):
        raise UsageError(f"{', '.join(reset)} would lose the default value; assign these fields in the same update")


def _changed_by_storing(paths: list[str], layers: Layers, texts: Mapping[str, str]) -> set[str]:
    """Return the fields around the paths that change if one path in each section is assigned its present value."""
    sections = enclosing_paths(paths)
    old = _fields_in(layers.build(texts).value, sections)
    samples = {path.rpartition("/")[0]: path for path in paths if path in old}
    present = {path: old[path] for path in samples.values()}
    if not present:
        return set()

    # Two instances reveal the defaults that differ every time, such as a random ID.
    new = _fields_in(layers.build_unshared(texts, present).value, sections)
    again = _fields_in(layers.build_unshared(texts, present).value, sections)
    suspects = [path for path in old if old[path] != new.get(path) and new.get(path) == again.get(path)]

    # A dataclass does not convert its arguments, so a string may merely have become a path.
    old_json = json_values({path: old[path] for path in suspects}, layers.schema)
    new_json = json_values({path: new.get(path) for path in suspects}, layers.schema)
    return {path for path in suspects if old_json[path] != new_json[path]}


def _fields_in(instance: Any, sections: Iterable[str]) -> dict[str, Any]:
    """Return the fields of some nested models or maps, by path."""
    records = {section: as_record(value_at(instance, section)) or {} for section in sections}
    return {f"{section}/{name}": value for section, record in records.items() for name, value in record.items()}


# --- A mapping for a union


def _check_unions(layers: Layers, texts: Mapping[str, str], requested: Mapping[str, Any]) -> None:
    for path, value in requested.items():
        if not isinstance(value, Mapping) or not (members := leaf_at(layers.schema, path).members):
            continue

        try:
            lost = _lost_by_replacing(path, value, members(), layers, texts)
        except ConfigInvalid, UsageError, ValueError:
            continue  # there is nothing to compare

        if lost:
            raise UsageError(
                f"{path} is replaced as a whole, and would lose its {', '.join(lost)}; "
                "give all of its fields, or assign an instance"
            )


def _lost_by_replacing(
    path: str, mapping: Mapping[str, Any], members: list[Record], layers: Layers, texts: Mapping[str, str]
) -> list[str]:
    """Return what the model at `path` loses if it keeps only the fields that a mapping names."""
    models = {member.kind: member for member in members_of(mapping, members) if member.kind is not None}
    if not models:
        return []

    old = value_at(layers.build(texts).value, path)
    member = next((models[kind] for kind in type(old).__mro__ if kind in models), None)
    if member is None:  # the caller means another member
        return []

    named = flatten(mapping, member, lambda _: None)
    present = nest({field: value_at(old, field) for field in named})
    assigned = {path: respell(present, member, {}, by_name=False)}
    other_texts = without_paths(texts, spellings_of(layers.schema, path))
    new = value_at(layers.build_unshared(other_texts, assigned).value, path)
    if type(new) not in type(old).__mro__:
        return [f"type {type(old).__name__}"]

    # The defaults of its own class still apply, and may be random. Those of a subclass are lost.
    given = flatten(given_fields(old) if type(new) is type(old) else old, member, lambda _: None)
    unnamed = [field for field in given if named.keys().isdisjoint((field, *parent_paths(field)))]
    return [field for field in unnamed if value_at(old, field) != value_at(new, field)]
