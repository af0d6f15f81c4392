"""Traces a value of an instance back to its source by its path. An instance does not record where it came from."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Any

from coord.recipes.config.model.nodes import Record, find_field, leaf_at, models_in
from coord.recipes.config.model.paths import enclosing_paths, parent_paths
from coord.recipes.config.model.settings_classes import source_order_problem, stored_first_variant
from coord.recipes.config.model.values import nested_values, secrets_in, value_at
from coord.recipes.config.reading.encoding import json_values
from coord.recipes.config.reading.merging import ENVIRONMENT_ORIGIN, FILE_ORIGIN
from coord.recipes.config.reading.sources import Layers
from coord.recipes.config.reading.spellings import json_or_text
from coord.recipes.config.reading.unions import Part


@dataclass(frozen=True, slots=True)
class Place:
    """The position of a value in an instance.

    Attributes:
        path: Its path, or that of the list that contains it.
        in_list: Whether it is inside a list, which always comes from a single source.
        is_given: Whether it was passed to the model. If not, a default or a factory has supplied it.
        is_default: Whether it was found in the declaration of a field, instead of in the instance.
        settings: The settings class that contains it, if any.
    """

    path: str = ""
    in_list: bool = False
    is_given: bool = True
    is_default: bool = False
    settings: Any = None


def _unions_over_external(layers: Layers) -> set[str]:
    """Return the unions that a file or a variable sets. A stored object inherits the fields that it does not name."""
    _, origins = layers.stack({})
    external = {path for path, origin in origins.items() if origin in (FILE_ORIGIN, ENVIRONMENT_ORIGIN)}
    return {path for path in external | enclosing_paths(external) if models_in(leaf_at(layers.schema, path))}


class Provenance:
    """What coord has passed to the model. The *internal* sources are the store and the argument `defaults`."""

    def __init__(self, layers: Layers, texts: Mapping[str, str]) -> None:
        self._schema = layers.schema
        self._values, origins = layers.stack(texts)
        self._variables = {path for path, origin in origins.items() if origin == ENVIRONMENT_ORIGIN}
        self._external = {path for path, origin in origins.items() if origin in (FILE_ORIGIN, ENVIRONMENT_ORIGIN)}
        self._inheriting = _unions_over_external(layers)
        self._order_problem = cache(source_order_problem)  # a class may read its files when it is asked
        self._contents_of = cache(self._find_contents)  # thousands of secrets may have the same scope

        self._paths_in: dict[str, set[str]] = defaultdict(set)
        for path in self._values:
            for scope in (path, *parent_paths(path)):
                self._paths_in[scope].add(path)

    def may_be_external(self, place: Place) -> bool:
        """Return whether a file or an environment variable may have set the value at a place."""
        if self.has_external(place):
            return True
        if place.settings is None:
            return False

        prefers_own_sources = stored_first_variant(place.settings) or self._order_problem(place.settings)
        return bool(prefers_own_sources) or not self.has(place)

    def has_external(self, place: Place) -> bool:
        """Return whether the file or a variable that coord has read may have set the value at a place."""
        if not self._inheriting.isdisjoint((place.path, *parent_paths(place.path))):
            return True
        return not self._external.isdisjoint(self._paths_in[self._scope(place)])

    def has_variable(self, place: Place) -> bool:
        """Return whether a variable that coord has read sets exactly the value at a place."""
        return place.path in self._variables and not place.in_list

    def has(self, place: Place) -> bool:
        """Return whether an internal source has a value for a place."""
        return any(
            path == place.path or value_at(self._values[path], place.path.removeprefix(path + "/")) is not None
            for path in (place.path, *parent_paths(place.path))
            if path in self._values and path not in self._external
        )

    def has_verbatim(self, place: Place, value: Any) -> bool:
        """Return whether an internal source has this very value in the scope of a place."""
        with suppress(ValueError):  # it may have no JSON form
            value = json_values({place.path: value}, self._schema)[place.path]
        return value in self._contents_of(self._scope(place))

    def _scope(self, place: Place) -> str:
        """Return the path of a place if a source has it, or else that of the outermost map or union around it.

        Inside these, a source may spell a path differently: with an alias, or with a key that the model converts.
        """
        scope = place.path
        if scope not in self._values:
            for parent in parent_paths(place.path):  # the last is the outermost
                node = find_field(self._schema, parent)
                if not isinstance(node, Record) or node.is_map or parent in self._values:
                    scope = parent
        return scope

    def _find_contents(self, scope: str) -> list[Any]:
        """Return what the internal sources have in a scope, at every depth."""
        contents: list[Any] = []
        for path in self._paths_in[scope] - self._external:
            value = self._values[path]
            if isinstance(value, Part):
                contents += [value.text, *nested_values(json_or_text(value.text))]
            else:
                contents += [*nested_values(value), *secrets_in(value)]
        return contents
