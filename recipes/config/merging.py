"""Lays the sources over each other: model defaults < `defaults` < file < environment < stored fields."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields, is_dataclass
from typing import Any, Final

from coord.errors import ConfigInvalid
from coord.recipes.config.flattening import flatten
from coord.recipes.config.nodes import Record, find_field
from coord.recipes.config.paths import enclosing_paths, parent_paths
from coord.recipes.config.rejections import without_input
from coord.recipes.config.values import as_record

MODEL_ORIGIN: Final = "model"
STORED_ORIGIN: Final = "etcd"


@dataclass(frozen=True, slots=True)
class Layer:
    """The values of some fields by path, and the name of their source."""

    origin: str
    values: Mapping[str, Any]


def _stack(layers: Iterable[Layer], schema: Record) -> tuple[dict[str, Any], dict[str, str]]:
    """Lay the layers over each other, lowest first. Return the value and the source of each field, by path."""
    values: dict[str, Any] = {}
    origins: dict[str, str] = {}
    for layer in layers:
        for hidden in _hidden_paths(values, layer.values, schema):
            del values[hidden], origins[hidden]
        values.update(layer.values)
        origins.update(dict.fromkeys(layer.values, layer.origin))
    return values, origins


def _hidden_paths(below: Mapping[str, Any], layer: Mapping[str, Any], schema: Record) -> list[str]:
    """Return the lower paths that a layer hides: the parts of a value that it replaces, and scalars that get parts."""
    with_parts = enclosing_paths(layer)

    def replaces_whole(path: str) -> bool:
        """Only a nested model is merged with the lower layers, unless it is set to None."""
        node = find_field(schema, path)
        return layer[path] is None or not isinstance(node, Record) or node.is_map

    hidden = []
    for path, value in below.items():
        scalar_gets_parts = path in with_parts and not isinstance(value, dict)
        if scalar_gets_parts or any(parent in layer and replaces_whole(parent) for parent in parent_paths(path)):
            hidden.append(path)
    return hidden


def _enclosing_defaults(values: Mapping[str, Any], schema: Record) -> list[Layer]:
    """Return the model's defaults for the maps and nested models of which only some parts are set, innermost first.

    pydantic ignores the default of a field that has any value, so setting one part would reset the others.

    Raises:
        ConfigInvalid: If a default cannot be created.
    """
    layers = []
    for path in sorted(enclosing_paths(values) - values.keys(), reverse=True):
        node = find_field(schema, path)
        if not isinstance(node, Record) or node.default is None:
            continue

        try:
            given = _given_fields(node.default())
            layers.append(Layer(MODEL_ORIGIN, flatten({path: given}, schema, lambda _: None)))
        except Exception as error:  # noqa: BLE001 - a default factory may raise anything
            cause = without_input(error)
            raise ConfigInvalid(f"{path}: its default cannot be created: {cause!r}") from cause
    return layers


def _given_fields(default: Any) -> dict[str, Any]:
    """Return the entries of a map, or the fields in which an instance differs from the defaults of its class."""
    values = as_record(default) or {}
    if is_dataclass(default):
        return {
            declared.name: values[declared.name]
            for declared in fields(default)
            if values.get(declared.name, declared.default) is not declared.default
        }

    # pydantic records which fields were passed. A map has no such record, and that of a `RootModel` names only `root`.
    given = getattr(default, "model_fields_set", None)
    if given is None or hasattr(default, "root"):
        return values
    return {name: value for name, value in values.items() if name in given}
