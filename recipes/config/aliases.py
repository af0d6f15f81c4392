"""The aliases of fields."""

from __future__ import annotations

from collections.abc import Mapping
from typing import (
    Any,
)

from coord.recipes.config.nodes import Record
from coord.recipes.config.values import only_scalars


def apply_aliases(tree: Mapping[str, Any], schema: Record) -> dict[str, Any]:
    """Rename the fields in a nested value to their aliases.

    pydantic's `by_name` is not enough, because it skips models with their own ``__init__``, such as settings.
    """
    if not schema.aliases and only_scalars(tree):
        return dict(tree)

    renamed = {}
    for name, value in tree.items():
        node = schema.fields.get(name)
        alias = schema.aliases.get(name, name)
        if isinstance(node, Record) and isinstance(value, Mapping):
            renamed[alias] = apply_aliases(value, node)
        else:
            renamed[alias] = value
    return renamed
