"""Carries the unset fields of pydantic models from the producer of a job to its consumer.

The JSON of an item has all fields, so that a consumer with other defaults, or without a model, gets the same values.
pydantic then regards all of them as set, and a partial update with ``exclude_unset=True`` would erase data.

The job's metadata therefore has a tree in the shape of the item, in which each model lists its unset fields::

    {".": ["email"], "addresses": {"0": {".": ["city", "zip"]}}}

A set has no order, so its members are named by a digest of their JSON.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections import deque
from collections.abc import Iterable, Mapping
from functools import cache, partial
from typing import Any, Final

_NAMES: Final = "."  # no field can have this name


def find_unset(value: Any, model_class: type[Any]) -> dict[str, Any]:
    """Return the tree for a value, which is empty if no field is unset. `model_class` is pydantic's base class."""
    tree: dict[str, Any] = {}
    for name, child in _children(value, model_class):
        if subtree := find_unset(child, model_class):
            tree[_name_of_member(child, model_class) if name is None else name] = subtree

    if isinstance(value, model_class) and (names := type(value).model_fields.keys() - value.model_fields_set):
        tree[_NAMES] = sorted(names)
    return tree


def restore_unset(value: Any, tree: object, model_class: type[Any]) -> None:
    """Mark the fields in the tree as unset. The parts that do not fit the value are ignored."""
    if not isinstance(tree, dict):
        return

    for name, child in _children(value, model_class):
        # The fields that the producer has sent are set. This consumer's model may have further ones.
        key = _name_of_member(child, model_class, exclude_unset=True) if name is None else name
        restore_unset(child, tree.get(key), model_class)

    if isinstance(value, model_class) and isinstance(names := tree.get(_NAMES), list):
        value.model_fields_set.difference_update(map(str, names))


def _children(value: Any, model_class: type[Any]) -> list[tuple[str | None, object]]:
    """Return the parts of a value that may contain models, with their names. The members of a set have no names."""
    if isinstance(value, (set, frozenset)):
        return [(None, member) for member in value if not isinstance(member, (str, int, float))]

    children: Iterable[tuple[object, object]] = ()
    if isinstance(value, model_class):
        fields = {name: vars(value).get(name) for name in type(value).model_fields}
        children = (fields | (value.model_extra or {})).items()
    elif isinstance(value, Mapping):
        children = value.items()
    elif isinstance(value, (list, tuple, deque)):
        children = enumerate(value)
    elif dataclasses.is_dataclass(value):
        children = [(field.name, getattr(value, field.name, None)) for field in dataclasses.fields(value)]

    return [(str(name), child) for name, child in children if not isinstance(child, (str, int, float))]


def _name_of_member(member: object, model_class: type[Any], *, exclude_unset: bool = False) -> str:
    """Return a name for a member of a set that is the same in every process."""
    data = _any_adapter().dump_python(member, mode="json", round_trip=True, exclude_unset=exclude_unset, fallback=repr)
    if _has_set(member, model_class):  # its order differs between processes
        data = _with_sorted_lists(data)
    return hashlib.blake2b(json.dumps(data, sort_keys=True).encode(), digest_size=8).hexdigest()


def _has_set(value: object, model_class: type[Any]) -> bool:
    if isinstance(value, (set, frozenset)) and len(value) > 1:
        return True
    return any(_has_set(child, model_class) for _, child in _children(value, model_class))


def _with_sorted_lists(data: Any) -> Any:
    if isinstance(data, dict):
        return {name: _with_sorted_lists(child) for name, child in data.items()}
    if isinstance(data, list):
        return sorted(map(_with_sorted_lists, data), key=partial(json.dumps, sort_keys=True))
    return data


@cache
def _any_adapter() -> Any:
    from pydantic import TypeAdapter

    return TypeAdapter(Any)
