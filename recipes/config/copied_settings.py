"""Refuses an update that would store text from a file or the environment as a part of a copy, as in ``{**current}``.

Any such text may be a password, and coord does not infer that from a name. An update counts as a *copy* of a section
if it gives all fields of that section. A *section* is the whole model, a nested model, or an item of a list. Without a
model, every dictionary is one. A map that a model declares belongs to the section around it.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from coord._core.model import Default
from coord.errors import ConfigInvalid, UsageError
from coord.recipes.config.model.nodes import Record, find_field
from coord.recipes.config.model.paths import nest
from coord.recipes.config.model.settings_classes import is_settings
from coord.recipes.config.model.values import COLLECTIONS, as_record, given_fields
from coord.recipes.config.provenance import Place, Provenance
from coord.recipes.config.reading.own_sources import OwnSources
from coord.recipes.config.reading.sources import Layers


def check_copied_settings(
    layers: Layers, texts: Mapping[str, str], received: Any, requested: Mapping[str, Any]
) -> None:
    """Raise `UsageError` if the requested values copy a section of `received`, with text that is not yet stored."""
    if not layers.has_external_sources:
        return

    repeated = _repeated_in_copies(received, requested, layers.schema)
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
        section_fields: The names of the fields of the section around it.
        value: The value.
    """

    name: str
    place: Place
    section_fields: frozenset[str]
    value: Any


def _repeated_in_copies(received: Any, requested: Mapping[str, Any], schema: Record) -> list[_Found]:
    """Return the values that `received` was given, and that are requested again with all fields of their section."""
    try:
        tree = nest({path: value for path, value in requested.items() if not isinstance(value, Default)})
    except ConfigInvalid:
        return []  # a path leads into a value that is assigned too, which no copy does

    wanted = list(_single_values(_Found("", Place(), frozenset(), tree), schema))
    is_one_value = len(wanted) == 1 and wanted[0].name in requested
    if is_one_value:
        return []

    # Compare the text, because a dump turns an object such as a URL into a string.
    fields_beside = {(found.name, str(found.value)): found.section_fields for found in wanted}
    return [
        found
        for found in _single_values(_Found("", Place(), frozenset(), received), schema, only=tree)
        if found.place.is_given and found.section_fields <= fields_beside.get((found.name, str(found.value)), set())
    ]


def _single_values(outer: _Found, schema: Record, only: Container[str] | None = None) -> Iterator[_Found]:
    """Yield the single values in a nested one, or `only` in some of its fields.

    Empty values are left out because they are harmless, and secret types because they have a stricter check.
    """
    value = outer.value
    place = outer.place
    if isinstance(value, COLLECTIONS):
        for element in value:
            yield from _single_values(replace(outer, place=replace(place, in_list=True), value=element), schema)
        return

    record = as_record(value)
    if record is None:
        is_empty = value is None or (isinstance(value, str | bytes) and not value)
        if not is_empty and not hasattr(type(value), "get_secret_value"):
            yield outer
        return

    if is_settings(type(value)):  # it reads the environment even if it is the default of a field
        place = replace(place, is_given=True, settings=type(value))

    node = find_field(schema, place.path) if place.path and not place.in_list else None
    is_declared_map = isinstance(node, Record) and node.entries is not None
    section_fields = outer.section_fields if is_declared_map else frozenset(map(str, record))

    given = given_fields(value)
    for key, part in record.items():
        if only is not None and key not in only:
            continue

        name = f"{outer.name}/{key}".removeprefix("/")
        inner = replace(place, path=place.path if place.in_list else name, is_given=place.is_given and key in given)
        yield from _single_values(_Found(name, inner, section_fields, part), schema)
