"""Turns the document of ``coord config apply`` into the values to store.

A parser takes ``NO`` for false and ``1.10`` for 1.1. The document therefore comes with the spelling of such values, and
the published schemas decide which of the two is stored.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from coord.cli.coordination.config_files import is_section, text_at, text_of
from coord.errors import ConfigInvalid
from coord.recipes.config.model.paths import parent_paths
from coord.recipes.config.published import entry_schema, item_schema, schema_at, takes_text
from coord.recipes.config.reading.encoding import json_or_text
from coord.recipes.config.reading.files import SECRETS
from coord.recipes.config.reading.unquoted import Unquoted


def changes_of(
    document: Mapping[Any, Any], stored: Mapping[str, str], schemas: Sequence[Any], *, prune: bool
) -> dict[str, str | None]:
    """Return the changes that apply a document, by path. None deletes a field.

    Args:
        document: The parsed file, with its spellings.
        stored: The current values.
        schemas: The published schemas that give the types of the fields.
        prune: Whether to delete the fields that the document lacks.

    Raises:
        ConfigInvalid: If a name or a value cannot be stored, or a secret that the document lists cannot be kept.
    """
    fields = {name: value for name, value in document.items() if name != SECRETS}
    texts = dict(_texts_of(fields, stored, schemas, ""))
    secrets = _listed_secrets(document.get(SECRETS, []), stored, texts)
    if prune:
        return {**dict.fromkeys(stored), **{path: stored[path] for path in secrets}, **texts}

    # Storing an object again would delete the keys below it, so those are repeated too.
    kept = {path: text for path, text in stored.items() if path in secrets or secrets.intersection(parent_paths(path))}
    return {**kept, **texts}


def null_paths(document: Mapping[Any, Any], prefix: str = "") -> Iterator[str]:
    """Yield the paths of a document's empty values. Once stored, they look like the string "null"."""
    for name, value in document.items():
        if value is None:
            yield f"{prefix}{name}"
        elif isinstance(value, dict):
            yield from null_paths(value, f"{prefix}{name}/")


def _listed_secrets(listed: object, stored: Mapping[str, str], texts: Mapping[str, str]) -> set[str]:
    """Return the paths that an export has left out. They must be stored, and must have no value in the document."""
    if not isinstance(listed, list):
        raise ConfigInvalid(f"{SECRETS} must be a list of fields")

    paths = set(map(str, listed))
    if given := sorted(paths & texts.keys()):
        raise ConfigInvalid(f"the file has a value for {', '.join(given)}, so remove that from {SECRETS}")
    if missing := sorted(paths - stored.keys()):
        raise ConfigInvalid(
            f"the file leaves out {', '.join(missing)}, which is not stored here; store it with `coord config set`, "
            f"or remove it from {SECRETS}"
        )
    return paths


def _texts_of(
    section: Mapping[Any, Any], stored: Mapping[str, str], schemas: Sequence[Any], prefix: str
) -> Iterator[tuple[str, str]]:
    """Yield the path and the text of each field of a section. `prefix` is the path of that section.

    A mapping becomes one JSON object if it is empty, is already stored as one, or has a key that cannot be part of a
    path. Otherwise its entries become separate fields.
    """
    for name, value in section.items():
        if not isinstance(name, str) or not all(name.split("/")):
            raise ConfigInvalid(f"invalid field name {name!r}; in YAML, quote names such as 'on' and '1'")

        path = prefix + name
        # `stored` has a JSON object at this path if the mapping was stored in one key.
        if is_section(value) and not isinstance(json_or_text(stored.get(path, "")), dict):
            yield from _texts_of(value, stored, schemas, f"{path}/")
            continue

        fields = [schema_at(schema, path) for schema in schemas]
        try:
            if isinstance(value, Unquoted):
                yield path, _unquoted_text(value, fields, text_at(stored, path))
            else:
                yield path, text_of(_plain(value, fields))
        except (TypeError, ValueError) as error:
            raise ConfigInvalid(f"{path} cannot be stored: {error}") from error


def _unquoted_text(unquoted: Unquoted, fields: Sequence[Any], stored: str | None) -> str:
    """Return the text to store for a field whose whole value is unquoted. `fields` are its schemas."""
    spelling = unquoted.spelling
    is_float = type(unquoted.value) is float
    if is_float and spelling.replace(".0e", "e") == repr(unquoted.value):
        return repr(unquoted.value)  # an export in YAML writes the stored 1e+20 as 1.0e+20

    if _is_text(fields):
        if stored not in (None, spelling) and stored == text_of(unquoted.value):
            # This file may have stored the converted value, and the application may rely on that.
            raise ValueError("it is text, and is stored in another spelling; put the one that you mean in quotes")
        return spelling

    # Such a spelling is the same number for every reader, and right for a text field that is not yet known.
    is_decimal = is_float and json_or_text(spelling) == unquoted.value
    return spelling if is_decimal and not any(fields) else text_of(unquoted.value)


def _plain(value: Any, fields: Sequence[Any]) -> Any:
    """Replace each `Unquoted` in a value with its spelling if the schemas `fields` want text, or else its value."""
    if isinstance(value, Unquoted):
        return value.spelling if _is_text(fields) else value.value
    if isinstance(value, list | tuple):
        items = [item_schema(field) for field in fields]
        return [_plain(element, items) for element in value]
    if isinstance(value, dict):
        return {
            _key(key): _plain(entry, [entry_schema(field, str(key)) for field in fields])
            for key, entry in value.items()
        }
    return value


def _key(key: Any) -> Any:
    """Return the key of a JSON object. JSON would write the key ``on`` as "true"; a model converts an integer back."""
    if not isinstance(key, Unquoted):
        return key
    return key.value if type(key.value) is int else key.spelling


def _is_text(fields: Sequence[Any]) -> bool:
    """Return whether any schema describes a value, and all that do want text."""
    return any(fields) and all(takes_text(field) for field in fields if field)
