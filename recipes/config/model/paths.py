"""Paths such as ``db/host``, and the nested dictionaries that they stand for."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from coord.errors import ConfigInvalid, UsageError
from coord.recipes.config.model.values import as_record


def join_path(path: str, name: object) -> str:
    """Return the path of the field `name` in the record at `path`.

    Raises:
        UsageError: If the name cannot be part of a path.
    """
    if not isinstance(name, str) or not all(name.split("/")):
        raise UsageError(f"a field name must be a str without empty path segments, got {name!r}")
    return f"{path}/{name}" if path else name


def is_path_segment(name: object) -> bool:
    """Return whether a key of a map can be addressed by a path."""
    return isinstance(name, str) and bool(name) and "/" not in name


def parent_paths(path: str) -> Iterator[str]:
    """Return the paths of the records that contain a field, innermost first."""
    while "/" in path:
        path = path.rpartition("/")[0]
        yield path


def enclosing_paths(paths: Iterable[str]) -> set[str]:
    """Return the paths of the records that contain any of these fields."""
    innermost = {path.rpartition("/")[0] for path in paths if "/" in path}
    return innermost.union(*map(parent_paths, innermost))


def nest(values: Mapping[str, Any]) -> dict[str, Any]:
    """Build nested dictionaries from values by path.

    Raises:
        ConfigInvalid: If a path has both a value and fields below it.
    """
    tree: dict[str, Any] = {}
    for path in sorted(values):  # a map comes before its entries
        *parents, last = path.split("/")
        node: Any = tree
        for name in parents:
            child = node.setdefault(name, {})
            if not isinstance(child, dict):
                fields = as_record(child)  # an entry of a default map may be an instance
                if fields is None:
                    raise ConfigInvalid(f"{path} is below a field that has a single value")
                child = node[name] = _copy_dicts(fields)
            node = child
        node[last] = _copy_dicts(values[path])
    return tree


def _copy_dicts(value: Any) -> Any:
    """Copy nested dictionaries, so that `nest` can add entries without changing its input."""
    if not isinstance(value, dict):
        return value
    return {name: _copy_dicts(entry) for name, entry in value.items()}
