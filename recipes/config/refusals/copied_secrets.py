"""Refuses an update that would copy a secret from a file or the environment into the store, or that would mask one.

`current` and the argument of an update function have values from all sources. Everything in a mapping of changes is
stored, and so is the whole of a changed list, map or union.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from coord.errors import ConfigInvalid, UsageError
from coord.recipes.config.model.settings_classes import is_settings, stored_first_variant
from coord.recipes.config.model.type_info import declared_default, is_root_model
from coord.recipes.config.model.values import COLLECTIONS, as_record, given_fields, secrets_in
from coord.recipes.config.reading.sources import Layers
from coord.recipes.config.refusals.provenance import Place, Provenance

_MASK: Final = "**********"
"""What pydantic writes in place of a secret, as in ``model_dump(mode="json")``."""


def check_masked_secrets(layers: Layers, before: Mapping[str, str], after: Mapping[str, str]) -> None:
    """Raise `UsageError` if a change of the raw values would turn a secret into pydantic's asterisks."""
    paths = [path for path, text in after.items() if _MASK in text and text != before.get(path)]
    if not paths:
        return

    # Secrets that are already masked may stay so, or they could not be repaired one by one.
    if _masked_secrets(layers, after) - _masked_secrets(layers, before):
        raise UsageError(f"{', '.join(paths)} would replace a secret with asterisks; give only the paths that change")


def _masked_secrets(layers: Layers, texts: Mapping[str, str]) -> set[tuple[str, int]]:
    """Return the path of each masked secret, and its position among the secrets of that path, which may be a list."""
    # With `live()`, a variable may hide the stored value from this process, but not from others.
    model = stored_first_variant(layers.model) or layers.model
    try:
        instance = layers.build_variant(model, texts)
    except ConfigInvalid:
        return set()  # an update may repair invalid values, and its result is validated later

    masked = set()
    seen: Counter[str] = Counter()
    for place, secret in _find_secrets(instance, Place()):
        seen[place.path] += 1
        mask = _MASK.encode() if isinstance(secret, bytes) else _MASK
        if secret == mask and not place.is_default:
            masked.add((place.path, seen[place.path]))
    return masked


def check_copied_secrets(layers: Layers, texts: Mapping[str, str], received: Any, requested: Mapping[str, Any]) -> None:
    """Raise `UsageError` if a requested value contains a secret that `received` has from a file or the environment."""
    returned = [(path, secret) for path, value in requested.items() for secret in secrets_in(value)]
    if not returned:
        return

    external = _external_secrets(layers, texts, received)
    for path, secret in returned:
        # Compare by value, because each version of `current` may have its own copy of a string.
        if secret in external and secret not in ("", b""):
            raise UsageError(
                f"{path} would copy a secret from a file or the environment into the store; give only the paths "
                "that change, as in {'db/port': 6432}, or make the change in that file or environment variable. "
                "To store the secret on purpose, pass its get_secret_value() in a dict, not in a model"
            )


def check_unseen_secrets(layers: Layers, texts: Mapping[str, str], requested: Mapping[str, Any]) -> None:
    """Like `check_copied_secrets`, for a writer without `current`. Its caller may have read another one."""
    if layers.has_external_sources and any(map(secrets_in, requested.values())):
        with suppress(ConfigInvalid):  # an update may repair invalid values, which nobody can have read
            check_copied_secrets(layers, texts, layers.build(texts).value, requested)


def _external_secrets(layers: Layers, texts: Mapping[str, str], received: Any) -> list[Any]:
    """Return the contents of the secrets that an instance has from a file or the environment."""
    sources = Provenance(layers, texts)
    found = list(_find_secrets(received, Place("root" if layers.schema.wraps_root else "")))
    external = [secret for place, secret in found if place.is_given and sources.may_be_external(place)]
    if not external:
        return []

    harmless = [secret for place, secret in found if place.is_default]

    # Only the other variant of a class from `live()` shows what its validators make of the stored secrets.
    if variant := stored_first_variant(layers.model):
        with suppress(ConfigInvalid):
            stored_first = layers.build_variant(variant, texts)
            harmless += [secret for place, secret in _find_secrets(stored_first, Place()) if sources.has(place)]

    external = [secret for secret in external if secret not in harmless]
    stored = [secret for place, secret in found if secret in external and sources.has_verbatim(place, secret)]
    return [secret for secret in external if secret not in stored]


# --- Where the secrets of an instance are


def _find_secrets(value: Any, place: Place) -> Iterator[tuple[Place, Any]]:
    """Yield the place and the content of each secret in a value, and in the defaults of its fields."""
    if hasattr(type(value), "get_secret_value"):
        yield place, value.get_secret_value()
    elif is_root_model(type(value)):
        yield from _find_secrets(value.root, place)
    elif isinstance(value, COLLECTIONS):
        for element in value:
            yield from _find_secrets(element, replace(place, in_list=True))
    else:
        yield from _find_in_fields(value, place)


def _find_in_fields(record: Any, place: Place) -> Iterator[tuple[Place, Any]]:
    if is_settings(type(record)):  # it reads the environment even if it is the default of a field
        place = replace(place, is_given=True, is_default=False, settings=type(record))

    given = given_fields(record)
    for name, value in (as_record(record) or {}).items():
        if not secrets_in(value):
            continue

        path = place.path if place.in_list else f"{place.path}/{name}".removeprefix("/")
        yield from _find_secrets(value, replace(place, path=path, is_given=place.is_given and name in given))

        # A default looks like a given value once it has been merged into a partly set section.
        if not place.is_default:
            default = declared_default(type(record), name)
            declaration = replace(place, path=path, is_given=False, is_default=True)
            yield from _find_secrets(default, declaration)

            # It may also be text, or a map of texts, which only validation turns into secrets.
            entries = default.values() if isinstance(default, (dict, frozendict)) else [default]
            yield from ((declaration, entry) for entry in entries if isinstance(entry, str))
