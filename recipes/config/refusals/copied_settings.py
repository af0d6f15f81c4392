"""Refuses an update that would store text from a file or the environment along with a change, as ``{**current}`` does.

Any such text may be a password, and coord does not infer that from a name. Only a choice among declared values is known
to be harmless. An update that assigns nothing but the text has asked for it to be stored.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any

from coord._core.model import Default
from coord.errors import ConfigInvalid, UsageError
from coord.recipes.config.model.nodes import Record, leaf_at
from coord.recipes.config.model.paths import nest
from coord.recipes.config.model.settings_classes import is_settings
from coord.recipes.config.model.values import COLLECTIONS, as_record, given_fields
from coord.recipes.config.reading.own_sources import OwnSources
from coord.recipes.config.reading.sources import Layers
from coord.recipes.config.refusals.provenance import Place, Provenance


def check_copied_settings(
    layers: Layers, texts: Mapping[str, str], received: Any, requested: Mapping[str, Any]
) -> None:
    """Raise `UsageError` if the requested values repeat a text of `received` that is not yet stored."""
    if not layers.has_external_sources:
        return

    repeated = _repeated(received, requested, layers.schema)
    if not repeated:
        return

    sources = Provenance(layers, texts)
    own = OwnSources(layers.schema)
    for found in repeated:
        place = found.place
        is_untyped_variable = layers.model is dict and sources.has_variable(place)  # it may only look like a number
        is_text = is_untyped_variable or not isinstance(found.value, int | float)
        if not is_text or not sources.may_be_external(place) or sources.has_verbatim(place, found.value):
            continue

        if sources.has_external(place) or own.values_at(place.path):
            raise UsageError(
                f"{found.name} would be copied from a file or the environment into the store, and may be a password; "
                "give only the paths that change, as in {'db/port': 6432}. To store it on purpose, use update_stored()"
            )


@dataclass(frozen=True, slots=True)
class _Found:
    """A single value within nested ones.

    Attributes:
        name: Its path, continued into the items of lists, but without their positions.
        place: Where it is.
        value: The value.
    """

    name: str
    place: Place
    value: Any


def _repeated(received: Any, requested: Mapping[str, Any], schema: Record) -> list[_Found]:
    """Return the values that `received` was given, and that are requested again beside others."""
    try:
        tree = nest({path: value for path, value in requested.items() if not isinstance(value, Default)})
    except ConfigInvalid:
        return []  # a path leads into a value that is assigned too, which no copy does

    wanted = list(_single_values(_Found("", Place(), tree)))
    if len(requested) == 1 and all(found.name in requested and not found.place.in_list for found in wanted):
        return []

    # Compare the text, because a dump turns an object such as a URL into a string.
    texts = {(found.name, str(found.value)) for found in wanted}
    return [
        found
        for found in _single_values(_Found("", Place(), received), only=tree)
        if found.place.is_given and (found.name, str(found.value)) in texts and not _is_choice(found, schema)
    ]


def _is_choice(found: _Found, schema: Record) -> bool:
    return isinstance(found.value, Enum) or found.value in leaf_at(schema, found.name).literals


def _single_values(outer: _Found, only: Container[str] | None = None) -> Iterator[_Found]:
    """Yield the single values in a nested one, or `only` in some of its fields.

    Empty values are left out because they are harmless, and secret types because they have a stricter check.
    """
    value = outer.value
    place = outer.place
    if isinstance(value, COLLECTIONS):
        for element in value:
            yield from _single_values(replace(outer, place=replace(place, in_list=True), value=element))
        return

    record = as_record(value)
    if record is None:
        is_empty = value is None or (isinstance(value, str | bytes) and not value)
        if not is_empty and not hasattr(type(value), "get_secret_value"):
            yield outer
        return

    if is_settings(type(value)):  # it reads the environment even if it is the default of a field
        place = replace(place, is_given=True, settings=type(value))

    given = given_fields(value)
    for key, part in record.items():
        if only is not None and key not in only:
            continue

        name = f"{outer.name}/{key}".removeprefix("/")
        inner = replace(place, path=place.path if place.in_list else name, is_given=place.is_given and key in given)
        yield from _single_values(_Found(name, inner, part))
