"""Keeps the first value of a random default, such as a signing key. Each new instance would draw another.

A factory counts as random once its field has changed, and it returns two different values in a row. Times and numbers
are left alone, because a factory for those may be meant to advance.

A field that is computed from the random one cannot be computed again from the first value if a validator converts that
value, or if the application's own code builds the section.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from pathlib import PurePath
from typing import Any
from uuid import UUID

from coord.errors import ConfigInvalid
from coord.recipes.config.model.nodes import Leaf, Record
from coord.recipes.config.model.paths import parent_paths
from coord.recipes.config.model.type_info import is_pydantic
from coord.recipes.config.model.values import as_record, given_fields, secrets_in, value_at
from coord.recipes.config.reading.merging import MODEL_ORIGIN
from coord.recipes.config.reading.own_sources import OwnSources


class RandomDefaults:
    """The first values of the default factories of one model. Any thread may use it."""

    def __init__(self, schema: Record) -> None:
        self._schema = schema
        self._factories = dict(_factories(schema))
        self._first_values: dict[str, Any] = {}
        self._is_random = cache(self._draws_differ)

    def keep(self, instance: Any, origins: Mapping[str, str], rebuild: Callable[[Mapping[str, Any]], Any]) -> Any:
        """Return a new instance with the first value of each random default.

        Args:
            instance: The instance as the model has built it. It may be modified.
            origins: The source of each field that has one.
            rebuild: Builds the instance again, with additional values by path.
        """
        first_values = {path: self._first_values[path] for path in self._redrawn(instance, origins)}
        if not first_values:
            return instance

        # Validators and other factories may derive values from these fields.
        with suppress(ConfigInvalid):
            if harmless := _harmless_to_pass(instance, first_values, rebuild):
                instance = rebuild(harmless)

        # A default is neither converted nor refused, and does not count as set.
        for path, value in first_values.items():
            owner, name = _owner_of(instance, path)
            object.__setattr__(owner, name, value)
            if is_pydantic(type(owner)):
                owner.model_fields_set.discard(name)
        return instance

    def _redrawn(self, instance: Any, origins: Mapping[str, str]) -> Iterator[str]:
        """Yield the paths of the random defaults that differ from their first values."""
        for path in self._factories:
            owner, name = _owner_of(instance, path)
            value = getattr(owner, name, None)
            is_set = origins.get(path, MODEL_ORIGIN) != MODEL_ORIGIN or name in getattr(owner, "model_fields_set", ())
            if is_set or not (isinstance(value, str | bytes | UUID | PurePath) or secrets_in(value)):
                continue
            if self._first_values.setdefault(path, value) == value or not self._is_random(path):
                continue

            # A dataclass does not record that an enclosing settings class has set the field.
            if is_pydantic(type(owner)) or not OwnSources(self._schema).values_at(path):
                yield path

    def _draws_differ(self, path: str) -> bool:
        factory = self._factories[path]
        with suppress(Exception):  # a factory may raise anything
            return bool(factory() != factory())
        return False


def _harmless_to_pass(
    instance: Any, values: Mapping[str, Any], rebuild: Callable[[Mapping[str, Any]], Any]
) -> dict[str, Any]:
    """Return those of the values that can be passed to the model without changing the rest of their sections.

    A validator or a factory may supply a section only while none of its fields is passed. To find out, the instance is
    built again with its own values.
    """
    nested = {path: getattr(*_owner_of(instance, path)) for path in values if "/" in path}
    control = rebuild(nested) if nested else instance

    def is_intact(section: str) -> bool:
        original = value_at(instance, section)
        rebuilt = value_at(control, section)
        fields = as_record(rebuilt) or {}
        given = given_fields(original).items()
        return type(rebuilt) is type(original) and all((fields.get(name) == value) is True for name, value in given)

    return {path: value for path, value in values.items() if all(map(is_intact, parent_paths(path)))}


def _factories(record: Record) -> Iterator[tuple[str, Callable[[], Any]]]:
    """Yield the path and the default factory of each single value that has one, outside maps."""
    for name, node in record.fields.items():
        if isinstance(node, Leaf) and node.factory is not None:
            yield name, node.factory
        elif isinstance(node, Record) and not node.is_map:
            yield from ((f"{name}/{path}", factory) for path, factory in _factories(node))


def _owner_of(instance: Any, path: str) -> tuple[Any, str]:
    """Return the object that has the field at a path, or None if a section is missing. Also return the field's name."""
    *sections, name = path.split("/")
    for section in sections:
        instance = instance.get(section) if isinstance(instance, dict) else getattr(instance, section, None)
    return instance, name
