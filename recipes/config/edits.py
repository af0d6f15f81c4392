"""Computes the new raw values from the changes that a caller requests. update.py writes them.

The changes in a copy of the settings are found by comparison, which has these limits:

- Reading a missing key of a `defaultdict` changes it, so the whole map is stored.
- In a list, a map or a union, objects without ``==`` cannot be compared. A new value is refused, and so is one that
  was modified in place.
- An object of another class counts as changed if its stored form, usually its `str`, changes during the call.
- Models with private attributes in such a place may be refused, or raise `RecursionError`.

``update_stored()`` takes any of these values as JSON.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from coord._core.model import Default
from coord.errors import UsageError
from coord.recipes.config.keys import changed_fields
from coord.recipes.config.model.aliases import named_path, spellings_of
from coord.recipes.config.model.nodes import UNTYPED, Record, find_field, has_model, is_nested_model, leaf_at
from coord.recipes.config.model.paths import enclosing_paths, join_path, parent_paths
from coord.recipes.config.model.values import as_record, copy_for_comparison, shared_objects, value_at
from coord.recipes.config.reading.encoding import encode, json_values
from coord.recipes.config.reading.flattening import flatten
from coord.recipes.config.reading.spellings import json_or_text, to_json
from coord.recipes.config.reading.unions import union_above


def opaque_objects(settings: Any) -> list[tuple[Any, Any]]:
    """Return the objects that a copy of the settings shares with them, each with its present content."""
    objects = shared_objects(settings)
    return [(part, _content_of(part)) for part in objects if not isinstance(part, Iterator)]  # reading would use it up


def _content_of(part: Any) -> Any:
    try:
        return json_values({"": part}, UNTYPED)
    except Exception:  # noqa: BLE001 - a default may be any object, and its `__str__` may raise anything
        return None


def modified_values(
    returned: Any, received: Any, original: Any, schema: Record, objects: Iterable[tuple[Any, Any]] = ()
) -> dict[str, Any]:
    """Return the values that an update function requests, by path. See `requested_values` for the errors.

    Args:
        returned: The function's result: a mapping of changes, or an instance of the model.
        received: Its argument. A shallow copy shares its nested models, so the function may have modified them.
        original: A copy of the argument from before the call.
        schema: The fields of the model.
        objects: The argument's `opaque_objects` from before the call.
    """
    values = requested_values(returned, schema)
    if isinstance(returned, Mapping):
        return values

    # An instance has all fields. Storing the unchanged ones would copy the values of other sources into the store.
    before = requested_values(original, schema)
    if incomparable := [path for path, value in before.items() if not _equals_its_copy(value)]:
        shared = requested_values(received, schema)
        for path in shared.keys() & incomparable:
            if not _differ_as_json(before[path], shared[path], path, schema):
                before[path] = shared[path]

    # An object that was modified in place has changed in `original` too.
    if modified := {id(part) for part, content in objects if _content_of(part) != content}:
        for path, value in list(before.items()):
            # `before` has only the entries of a map, and not the object that holds them.
            if not modified.isdisjoint(map(id, shared_objects([value, value_at(original, path)]))):
                del before[path]
    return {path: value for path, value in values.items() if path not in before or before[path] != value}


def _differ_as_json(old: Any, new: Any, path: str, schema: Record) -> bool:
    """Return whether a value that cannot be compared has evidently been modified in place."""
    try:
        return json_values({path: old}, schema) != json_values({path: new}, schema)
    except TypeError, ValueError, RecursionError:
        return False


def _equals_its_copy(value: Any) -> bool:
    try:
        return bool(copy_for_comparison(value) == value)
    except Exception:  # noqa: BLE001 - `__eq__` may raise anything, as for a dataclass with an unset field
        return False


def requested_values(changes: Any, schema: Record) -> dict[str, Any]:
    """Return the values of a mapping or an instance by path.

    Raises:
        UsageError: If it names an unknown field.
        ConfigInvalid: If a scalar is given where the model expects a record.
    """

    def refuse(path: str) -> None:
        if union := union_above(schema, named_path(schema, path)):
            raise UsageError(f"the model has no field {path!r}; assign {union} as a whole")
        raise UsageError(f"the model has no field {path!r}")

    values = flatten(changes, schema, refuse)
    for path, value in list(values.items()):
        node = find_field(schema, path) if isinstance(value, dict) else None
        if isinstance(node, Record) and node.via_alias and not node.is_map:
            del values[path]  # `flatten` leaves this object in one piece if it has an unknown field
            values |= requested_values({join_path(path, name): part for name, part in value.items()}, schema)
    return values


def apply_changes(texts: Mapping[str, str], changes: Mapping[str, Any], schema: Record) -> dict[str, str]:
    """Apply changes by path to the raw values. DEFAULT removes a field, exposing the layer below it.

    Raises:
        UsageError: If a value cannot be stored.
    """
    changes = {path: value for path, value in changes.items() if not _is_empty_model(value, path, schema)}
    paths = [spelling for path in changes for spelling in spellings_of(schema, path)]
    in_use = _paths_in_use(texts, paths) if schema.has_spellings else set()

    after = without_paths(texts, paths)
    for path, value in sorted(changes.items()):
        if not isinstance(value, Default):
            # A field keeps its spelling, so that applying the file from which it came overwrites it again.
            key = next((spelling for spelling in spellings_of(schema, path) if spelling in in_use), path)
            after[key] = _text_for(value, path, texts.get(key), schema)

    clear_above(after, paths)
    _remove_emptied_sections(after, paths, texts, schema)
    return after


def _text_for(value: Any, path: str, stored: str | None, schema: Record) -> str:
    """Encode a value. A writer without a model adds no quotes, but keeps those that a field without a type has."""
    leaf = leaf_at(schema, path)
    if has_model(schema):
        return encode(value, leaf, path)
    if leaf.like is None and stored is not None and type(value) is str and json_or_text(stored) == value:
        return stored
    return encode(value, replace(leaf, text=True), path)


def _paths_in_use(texts: Mapping[str, str], paths: Collection[str]) -> set[str]:
    """Return those of the paths that are stored: as a key, as keys below it, or inside a JSON object."""
    in_use = {*texts, *enclosing_paths(texts)}.intersection(paths)
    for parent, below in _stored_parents(texts, paths).items():
        whole = json_or_text(texts[parent])
        in_use.update(path for path in below if value_at(whole, path.removeprefix(parent + "/")) is not None)
    return in_use


def _remove_emptied_sections(
    texts: dict[str, str], paths: Collection[str], before: Mapping[str, str], schema: Record
) -> None:
    """Remove the stored objects that have lost their last field to `paths`, because they would hide a default."""

    def is_section(path: str) -> bool:
        return is_nested_model(find_field(schema, named_path(schema, path)))

    def is_needless(path: str) -> bool:
        """Without keys below it or a default, only the empty object makes a section exist."""
        node = find_field(schema, named_path(schema, path))
        has_default = node is not None and node.default is not None and as_record(node.default()) is not None
        return has_default or path in enclosing_paths(texts)

    for key, below in _stored_parents(texts, paths).items():
        if texts[key] == before.get(key) or not is_section(key):
            continue

        inner = [path for path in enclosing_paths(below) if path.startswith(key + "/")]
        for path in sorted(inner, reverse=True):
            is_empty = value_at(json_or_text(texts[key]), path.removeprefix(key + "/")) == {}
            if is_empty and is_section(path) and is_needless(path):
                _remove_entries(texts, key, [path])

        if texts[key] == "{}" and is_needless(key):
            del texts[key]


def _is_empty_model(value: Any, path: str, schema: Record) -> bool:
    """Return whether a change names a nested model, but none of its fields."""
    return is_nested_model(find_field(schema, path)) and value == {}


def apply_texts(texts: Mapping[str, str], changes: Mapping[str, str | None]) -> dict[str, str]:
    """Apply verbatim changes to the raw values. None deletes a field.

    As in `apply_changes`, a map replaces the keys below it, and an entry is taken out of a stored map. But a scalar
    other than null neither replaces fields nor is replaced by them: without the model, that is probably a mistake, and
    validation rejects the result.

    Raises:
        UsageError: If a path or a value is invalid.
    """
    for path, text in changes.items():
        if not (isinstance(path, str) and isinstance(text, str | None)):
            raise UsageError(f"expected a field path with a str or None, got {path!r}: {text!r}")
        if not all(path.split("/")):
            raise UsageError(f"{path!r} is not a field path such as db/host; write slashes only between two names")

    # Make room first, so that one change cannot remove the value of another.
    replaced = {path for path, text in changes.items() if text is None or isinstance(json_or_text(text), dict | None)}
    after = without_paths(texts, replaced)

    # A value that is stored above a path loses that entry if it is an object, and gives way if it is null.
    for parent, below in _stored_parents(after, changes).items():
        _remove_entries(after, parent, below)
        if after[parent] == "null" and any(changes[path] is not None for path in below):
            del after[parent]

    return after | {path: text for path, text in changes.items() if text is not None}


def changes_between(before: Mapping[str, str], after: Mapping[str, str]) -> dict[str, str | None]:
    """Return the changes with which `apply_texts` turns one state into another.

    A change also affects an object that is stored above it, and the keys below it. Those are therefore repeated.
    """
    paths = {*before, *after}
    outermost = {path: min(paths.intersection((path, *parent_paths(path))), key=len) for path in paths}
    affected = {outermost[path] for path in changed_fields(before, after)}
    return {path: after.get(path) for path in sorted(paths) if outermost[path] in affected}


def _stored_parents(texts: Mapping[str, str], paths: Collection[str]) -> dict[str, list[str]]:
    """Group the paths by the values that are stored above them, so that each of those is parsed only once."""
    below: dict[str, list[str]] = {}
    for path in paths:
        for parent in texts.keys() & parent_paths(path):
            below.setdefault(parent, []).append(path)
    return below


def clear_above(texts: dict[str, str], paths: Collection[str]) -> None:
    """Make room for new values: remove their entries from any object above them, and any scalar above them."""
    for parent, below in _stored_parents(texts, paths).items():
        is_object = _remove_entries(texts, parent, below)
        if not is_object:
            del texts[parent]


def without_paths(texts: Mapping[str, str], paths: Collection[str]) -> dict[str, str]:
    """Return the raw values that are neither at nor below one of the paths."""
    ordered = sorted(texts)
    remaining = dict(texts)
    for path in paths:
        first_below = bisect_left(ordered, path + "/")
        end = bisect_left(ordered, path + "0")  # "0" follows "/"
        for gone in (path, *ordered[first_below:end]):
            remaining.pop(gone, None)
    return remaining


def _remove_entries(texts: dict[str, str], parent: str, paths: Collection[str]) -> bool:
    """Remove `paths` from the JSON object that is stored at `parent`. Return whether that value is an object."""
    whole = json_or_text(texts[parent], with_spellings=True)

    removed = False
    for path in paths:
        *names, last = path.removeprefix(parent + "/").split("/")
        node = whole
        for name in names:
            node = node.get(name) if isinstance(node, dict) else None

        if isinstance(node, dict) and last in node:
            del node[last]
            removed = True

    if removed:
        texts[parent] = to_json(whole)
    return isinstance(whole, dict)
