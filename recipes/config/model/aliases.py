"""A source may spell a field by its name or by any of its pydantic aliases. In between, coord uses only the name.

Take ``max_size: int = Field(alias="maxSize")`` in the section ``db``. A file has ``db/maxSize``, and the store has
``db/max_size``. Both are read as ``db/max_size``, so that one overrides the other. Just before validation, `respell`
restores ``maxSize``, because validators see the raw input. If one source has both spellings, the name wins.

Three things are never translated: the keys of maps, an `AliasPath`, and a model in which one word can mean two fields.

A key that is stored under an `AliasPath` is logged and ignored. If the model is a value in a map, such a key does
apply, and overrides the field's name. One alias that contains a slash, or can mean two fields, turns off the
translation for its whole model.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import lru_cache
from itertools import product
from typing import Any

from coord.recipes.config.model.nodes import UNTYPED, Node, Record
from coord.recipes.config.model.paths import is_path_segment
from coord.recipes.config.model.type_info import adapter, is_pydantic
from coord.recipes.config.model.values import only_scalars

type Aliases = Mapping[str, list[str]]
"""The aliases of the fields of one model, by name."""

type Spelled = Mapping[str, str]
"""The word that a source has used for a field, by the field's path with a leading slash."""


# --- The aliases that a model declares


def model_aliases(model: Any) -> Aliases:
    """Return the aliases that a pydantic model accepts."""
    if model.model_config.get("validate_by_alias") is False:
        return {}

    aliases = {}
    for name, info in model.model_fields.items():
        alias = info.validation_alias or info.alias
        choices = getattr(alias, "choices", [alias])  # `AliasChoices` lists several
        aliases[name] = [choice for choice in choices if isinstance(choice, str)]
    return aliases


def accepts_names(model: Any) -> bool:
    """Return whether a pydantic model is configured to accept names in place of its aliases."""
    return bool(model.model_config.get("validate_by_name") or model.model_config.get("populate_by_name"))


def blocks_by_name(kind: Any) -> bool:
    """Return whether pydantic's option `by_name` may be lost in a model, and in those inside it.

    pydantic starts a new validation in a model's own ``__init__``, which settings have, and in a wrap validator.
    """
    if not is_pydantic(kind):
        return False

    decorators = kind.__pydantic_decorators__
    validators = (*decorators.model_validators.values(), *decorators.field_validators.values())
    return kind.__pydantic_custom_init__ or any(validator.info.mode == "wrap" for validator in validators)


@lru_cache(maxsize=128)
def compiled_aliases(owner: Any) -> Mapping[Any, Aliases]:
    """Return the aliases of each dataclass and TypedDict in a model.

    They may come from the model's `alias_generator`, so only pydantic's core schema has them.
    """
    compiled = owner.__pydantic_core_schema__ if is_pydantic(owner) else adapter(owner).core_schema

    found = {}
    for core in _core_schemas(compiled, owner):
        if core.get("config", {}).get("validate_by_alias") is False:
            continue

        if core["type"] == "typed-dict":
            found[core.get("cls")] = {name: _core_aliases(field) for name, field in core["fields"].items()}
        elif core["type"] == "dataclass":
            arguments = core
            while "schema" in arguments:  # validators wrap the arguments
                arguments = arguments["schema"]
            found[core["cls"]] = {field["name"]: _core_aliases(field) for field in arguments.get("fields", ())}
    return found


def _core_schemas(core: Any, owner: Any) -> Iterator[Any]:
    """Yield the core schemas in `core`, except those in other models than `owner`, which have their own options."""
    if isinstance(core, list | tuple):
        for part in core:
            yield from _core_schemas(part, owner)
        return
    if not isinstance(core, dict):
        return

    if not isinstance(core.get("type"), str):  # fields by name, or the members of a union by tag
        yield from _core_schemas(list(core.values()), owner)
    elif core["type"] != "model" or core["cls"] is owner:
        yield core
        nested = [part for key, part in core.items() if key.endswith(("schema", "fields", "choices", "definitions"))]
        yield from _core_schemas(nested, owner)


def _core_aliases(field: Mapping[str, Any]) -> list[str]:
    """Return the aliases of a field in a core schema, which has a string, one path, or a list of paths."""
    alias = field.get("validation_alias") or []
    if isinstance(alias, str):
        return [alias]
    return [path[0] for path in alias if isinstance(path, list) and len(path) == 1]


def with_aliases(record: Record, aliases: Aliases) -> Record:
    """Add the aliases of its fields to a model."""
    record = replace(record, aliases={name: words[0] for name, words in aliases.items() if words})

    groups = [tuple(dict.fromkeys([name, *aliases.get(name, ())])) for name in record.fields]
    words = [word for group in groups for word in group]
    is_ambiguous = len(set(words)) < len(words)
    if is_ambiguous or not all(map(is_path_segment, words)):
        return record
    return replace(record, spellings={word: group for group in groups if len(group) > 1 for word in group})


# --- From any spelling to names


def _segments(record: Record, path: str) -> Iterator[tuple[tuple[str, ...], Record]]:
    """Yield the spellings of each segment of a path, with the record that it leads to."""
    for word in path.split("/"):
        spellings = record.spellings.get(word, (word,))
        node = record.fields.get(spellings[0], record.entries)
        record = node if isinstance(node, Record) else UNTYPED
        yield spellings, record


def named_path(schema: Record, path: str) -> str:
    """Replace the aliases in a path with names."""
    if not schema.has_spellings:
        return path
    return "/".join([spellings[0] for spellings, _ in _segments(schema, path)])


def spellings_of(schema: Record, path: str) -> list[str]:
    """Return all paths that mean the same field, in order of precedence. The first consists of names."""
    if not schema.has_spellings:
        return [path]

    choices = [spellings for spellings, _ in _segments(schema, path)]
    return ["/".join(words) for words in product(*choices)]


def precedence(schema: Record, path: str) -> int:
    """Return the position of a path among its spellings. The lowest wins."""
    return spellings_of(schema, path).index(path)


def in_reading_order(schema: Record, texts: Mapping[str, Any]) -> list[str]:
    """Sort the paths so that a record comes before its fields, which override it."""
    if not schema.has_spellings:
        return sorted(texts)
    return sorted(texts, key=lambda path: named_path(schema, path))


def without_repeats(schema: Record, texts: Mapping[str, str], warn: Callable[[str], None]) -> Mapping[str, str]:
    """Keep only the winning spelling of each field."""
    if not schema.has_spellings:
        return texts

    winners: dict[str, str] = {}
    for path in texts:
        name = named_path(schema, path)
        rival = winners.setdefault(name, path)
        if rival != path:
            winner, loser = sorted((path, rival), key=lambda spelling: precedence(schema, spelling))
            winners[name] = winner
            warn(f"{loser!r} is ignored, because {winner!r} sets the same field")
    return {path: texts[path] for path in winners.values()}


def named_value(value: Any, node: Node | None) -> Any:
    """Replace the aliases in a nested value with names."""
    if not (isinstance(node, Record) and node.has_spellings and isinstance(value, dict)):
        return value

    named = {}
    for key in value:
        spellings = node.spellings.get(key, (key,))
        name = spellings[0]
        winner = next(word for word in spellings if word in value)
        named[name] = named_value(value[winner], node.fields.get(name, node.entries))
    return named


# --- From names back to what pydantic receives


def spelled_in(document: Any, record: Record, above: str = "") -> Spelled:
    """Return how a document spells the fields that have aliases. Its keys may be paths.

    A name within a path does not count: variables and `update` use it to override a field, however that is spelled.
    """
    if not record.has_spellings or not isinstance(document, Mapping):
        return {}

    spelled: dict[str, str] = {}
    for key, value in document.items():
        words = str(key).split("/")
        segments = list(_segments(record, str(key)))

        path = above
        for word, (spellings, _) in zip(words, segments, strict=True):
            name = spellings[0]
            path = f"{path}/{name}"
            if word != name or len(words) == 1:
                spelled[path] = word

        _, innermost = segments[-1]
        spelled.update(spelled_in(value, innermost, path))
    return spelled


def respell(
    tree: Mapping[str, Any],
    record: Record,
    spelled: Spelled,
    *,
    above: str = "",
    by_name: bool = True,
    in_map: bool = False,
) -> dict[str, Any]:
    """Return a nested value as pydantic should receive it.

    A field gets the alias that its source has used. Without one, the field of a pydantic model gets its first alias.
    In a dataclass, a TypedDict or the entry of a map, it keeps its name, provided that pydantic accepts that.
    `by_name` says whether pydantic's option of that name reaches this value.
    """
    if not record.aliases and only_scalars(tree):
        return dict(tree)

    by_name = by_name and not record.blocks_by_name
    may_keep_names = by_name or record.accepts_names or not record.spellings
    keeps_names = may_keep_names and (in_map or not is_pydantic(record.kind))
    entries = record.entries if record.has_spellings else None

    renamed = {}
    for name, value in tree.items():
        word = name
        if name in record.aliases:
            word = spelled.get(f"{above}/{name}", name)
            if word == name and not keeps_names:
                word = record.aliases[name]

        node = record.fields.get(name, entries)
        if isinstance(node, Record) and isinstance(value, Mapping):
            inside = in_map or node is entries
            renamed[word] = respell(value, node, spelled, above=f"{above}/{name}", by_name=by_name, in_map=inside)
        else:
            renamed[word] = value
    return renamed
