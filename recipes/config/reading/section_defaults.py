"""Fills in the rest of a nested model, a map or a union of which only some parts are set. All are called *sections*.

pydantic ignores the default of a field that has any value, so setting one part would reset the others. coord therefore
lays the sources over that default.

A settings class drops the default as soon as its own sources set a part of the section. Its remaining values are then
*unclear*: they may be meant for development only, or the program may rely on them. They must be set explicitly.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from coord.errors import ConfigInvalid
from coord.recipes.config.model.nodes import Node, Record, find_field
from coord.recipes.config.model.paths import enclosing_paths
from coord.recipes.config.model.type_info import declaration_of, declared_default
from coord.recipes.config.model.values import as_record, given_fields
from coord.recipes.config.reading.flattening import flatten, with_names
from coord.recipes.config.reading.own_sources import OwnSources
from coord.recipes.config.reading.rejections import without_input


def section_defaults(values: Mapping[str, Any], schema: Record) -> Iterator[dict[str, Any]]:
    """Yield the default of each section that `values` set only in part, by path. The innermost comes first.

    Raises:
        ConfigInvalid: If a default cannot be created, or has an unclear value.
    """
    own = OwnSources(schema)
    enclosing = enclosing_paths(values)
    empty = [path for path, value in values.items() if type(value) is dict and not value]
    partly_set = (enclosing - values.keys()) | {path for path in empty if _is_nested_model(find_field(schema, path))}

    for path in sorted(partly_set, reverse=True):
        node = find_field(schema, path)
        if node is None or node.default is None:
            continue

        default, defaults = _create_default(path, node, schema)
        if not as_record(default) or not own.values_at(path):
            yield defaults
        elif unclear := unclear_names(path, schema, own, {*values, *enclosing}):
            raise ConfigInvalid(describe_unclear(path, unclear if _is_nested_model(node) else ()))


def unclear_names(path: str, schema: Record, own: OwnSources, set_paths: Collection[str]) -> list[str]:
    """Return the unclear fields or entries of a section, except for those among `set_paths`.

    Raises:
        ConfigInvalid: If its default cannot be created.
    """
    node = find_field(schema, path)
    parts = own.values_at(path)
    if node is None or node.default is None or not parts:
        return []

    default, _ = _create_default(path, node, schema)
    settled = {name for part in (*parts, own.read_by(path)) for name in as_record(part) or ()}
    return [
        str(name)
        for name, value in given_fields(default).items()
        if name not in settled and f"{path}/{name}" not in set_paths and not _is_class_default(node, name, value)
    ]


def describe_unclear(path: str, names: Collection[str]) -> str:
    """Say how to resolve the unclear values of a section. Pass no names for a map, whose keys may be secrets."""
    subject = ", ".join(f"{path}/{name}" for name in names) or f"the rest of {path}"
    return (
        f"it is unclear whether the default of {path} applies to {subject}, because the settings class reads a part "
        f"of {path} from its own variables or files; set {subject} too, or take it out of that default"
    )


def _create_default(path: str, node: Node, schema: Record) -> tuple[Any, dict[str, Any]]:
    """Return what the default of a section adds to the defaults of its class: as one value, and by path."""
    assert node.default is not None
    try:
        default = node.default()
        if isinstance(node, Record):  # a union needs the instance, whose class says which member it is
            default = _overridden_fields(default, node) | given_fields(default)
        return default, with_names(flatten({path: default}, schema, lambda _: None), schema)
    except Exception as error:  # noqa: BLE001 - a default factory may raise anything
        cause = without_input(error)
        raise ConfigInvalid(f"{path}: its default cannot be created: {cause!r}") from cause


def _overridden_fields(instance: Any, record: Record) -> dict[str, Any]:
    """Return the fields to which the class of an instance, as a subclass, gives other defaults than `record`.

    The inherited defaults are left out, because validators would convert them.
    """
    if record.kind not in type(instance).__mro__[1:]:
        return {}

    def default_in(kind: Any, name: str) -> tuple[Any, Any]:
        declaration = declaration_of(kind, name)
        return declaration.default, declaration.default_factory

    return {
        name: value
        for name, value in (as_record(instance) or {}).items()
        if name in record.fields and default_in(type(instance), name) != default_in(record.kind, name)
    }


def _is_class_default(node: Node, name: str, value: Any) -> bool:
    # Arrays compare element by element.
    return isinstance(node, Record) and (declared_default(node.kind, name) == value) is True


def _is_nested_model(node: Node | None) -> bool:
    return isinstance(node, Record) and not node.is_map
