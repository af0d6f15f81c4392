"""Checks raw values against the JSON Schemas that the processes have published."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

from coord.errors import ConfigInvalid
from coord.recipes._base.records import none_if_invalid
from coord.recipes.config.model.paths import parent_paths
from coord.recipes.config.reading.spellings import UNTYPED_FALSE, json_or_text
from coord.recipes.config.schemas.published import (
    Published,
    describe_processes,
    entry_digest,
    is_nullable,
    path_with_names,
    schema_at,
)
from coord.recipes.config.schemas.types import text_problem


def check_texts(texts: Mapping[str, str], published: Published) -> list[str]:
    """Check raw values against each schema. Return warnings about missing schemas and about fields that none has.

    Raises:
        ConfigInvalid: If a process is certain to reject one of them.
    """
    warnings: list[str] = []
    unchecked = [name for schema, names in published if schema is None for name in names]
    if unchecked:
        warnings.append(f"not checked for {describe_processes(unchecked)}: no schema is published")

    # Processes that reject a value for the same reason share one message.
    problems: dict[str, list[str]] = defaultdict(list)
    for path, text in sorted(texts.items()):
        for schema, names in published:
            field_schema = schema_at(schema, path)
            if problem := _untyped_problem(schema, path, text) or text_problem(field_schema, text):
                problems[f"{path}: {problem}"] += names
    if problems:
        lines = (f"{problem} (for {describe_processes(names)})" for problem, names in problems.items())
        raise ConfigInvalid("; ".join(lines))

    warnings += [f"no running process has a field {path}" for path in unknown_fields(texts, published)]
    return warnings


@none_if_invalid
def has_aliases(published: Published) -> bool:
    """Return whether any process accepts two spellings of a field."""
    return '"x-aliases"' in json.dumps(published)


def check_spellings(changes: Mapping[str, str | None], stored: Mapping[str, str], published: Published) -> None:
    """Raise `ConfigInvalid` if a change spells a field differently from a key that stays stored."""
    for schema, _ in published:
        written = {path_with_names(schema, path) or path: path for path, text in changes.items() if text is not None}

        for key in sorted(stored.keys() - changes.keys()):
            named = path_with_names(schema, key) or key
            for field in written.keys() & {named, *parent_paths(named)}:
                path = written[field]
                already_wins = path == named and path in stored
                has_same_spelling = key.startswith(path + "/")
                if not already_wins and not has_same_spelling:
                    raise ConfigInvalid(f"{path} is stored as {key}: use that spelling, or delete that key")


def check_nulls(paths: Iterable[str], published: Published) -> list[str]:
    """Check fields that are meant to be None. Return a warning about those that no running process declares.

    Raises:
        ConfigInvalid: If a process would read one as the text "null", which is how None is stored.
    """
    problems: list[str] = []
    undeclared: list[str] = []
    for path in sorted(paths):
        fields = [(schema_at(schema, path), names) for schema, names in published]
        affected = [name for field, names in fields if _is_required_text(field) for name in names]
        if affected:
            problems.append(f"{path} has no value, but is not optional (for {describe_processes(affected)})")
        elif not any(field for field, _ in fields):
            undeclared.append(path)

    if problems:
        summary = "; ".join(problems)
        raise ConfigInvalid(f'{summary}. It would be read as the text "null"; write "" for an empty string')
    if undeclared:
        listed = ", ".join(undeclared)
        return [f'no value for {listed}; a text field that is not optional reads this as "null"']
    return []


@none_if_invalid
def _is_required_text(schema: Any) -> bool:
    """Return whether a field is stored as plain text, and cannot be None."""
    return schema.get("x-text") is True and not is_nullable(schema)


def unknown_fields(paths: Iterable[str], published: Published) -> list[str]:
    """Return the paths that no running process has, or none if a schema is missing or no process is running.

    A path that a schema rejects as unknown is not included.
    """
    schemas = [schema for schema, _ in published]
    if not schemas or None in schemas:
        return []
    return [path for path in sorted(paths) if all(schema_at(schema, path) is None for schema in schemas)]


@none_if_invalid
def _untyped_problem(schema: Any, path: str, text: str) -> str | None:
    """Return why a process without a model would reject or misread the text of a field that has no default."""
    if schema.get("x-model") or schema_at(schema, path) not in (None, {}, {"additionalProperties": {}}):
        return None
    if entry_digest(path) in schema.get("x-flags", ()):
        return text_problem({"type": "boolean"}, text) if text and json_or_text(text) == text else None
    return UNTYPED_FALSE if text == "False" else None
