"""Parses a TOML, JSON or YAML file, for the argument `file` and for ``coord config apply``."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path
from typing import Any, Final

from coord._core.yaml_text import parse_yaml
from coord.errors import ConfigInvalid, UsageError
from coord.recipes.config.reading.file_limits import MAX_BYTES, TOO_DEEP, check_document, check_size, check_toml_keys
from coord.recipes.config.reading.unquoted import Unquoted

SECRETS: Final = "/secrets"
"""The entry of an export that lists the fields whose values it leaves out. No field can have this name."""

_JSON_COMMENT: Final = "//"


def load_file(path: Path, *, with_spellings: bool = False) -> dict[Any, Any]:
    """Parse a file in the format that its extension names.

    `with_spellings` returns a boolean, a number or a date as `Unquoted`, wherever the parser tells its spelling.

    Raises:
        UsageError: If the file cannot be read, or has an unsupported extension.
        ConfigInvalid: If its contents are invalid, or exceed a limit.
    """
    try:
        with path.open("rb") as file:
            content = file.read(MAX_BYTES + 1)
        check_size(content)
        document = _parse(path, content, with_spellings=with_spellings)
        check_document(document)
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror}") from error
    except UsageError:
        raise  # an unsupported extension, which the last clause must not convert
    except RecursionError:
        raise ConfigInvalid(f"{path}: {TOO_DEEP}") from None
    # The YAML parser's exceptions share no base class with those of the other parsers.
    except Exception as error:
        raise ConfigInvalid(f"{path}: {error}") from error

    if not isinstance(document, dict):
        kind = type(document.value if isinstance(document, Unquoted) else document)
        raise ConfigInvalid(f"{path}: the file must contain a mapping, got {kind.__name__}")
    return document


def _parse(path: Path, content: bytes, *, with_spellings: bool) -> Any:
    parse_float = _spelled_float if with_spellings else float

    # Windows programs write a byte order mark. The parsers of JSON and YAML recognize it if they get bytes.
    match path.suffix.lower():
        case ".toml":
            text = content.decode("utf-8-sig")
            check_toml_keys(text)
            return tomllib.loads(text, parse_float=parse_float)
        case ".json":
            return json.loads(content, parse_float=parse_float, object_pairs_hook=_json_object)
        case ".yaml" | ".yml":
            from coord.recipes.config.reading.yaml_loader import Loader, SpellingLoader

            return parse_yaml(content, SpellingLoader if with_spellings else Loader) or {}
    raise UsageError(f"{path}: the file name must end in .toml, .json, .yaml or .yml")


def _spelled_float(spelling: str) -> Unquoted:
    return Unquoted(float(spelling), spelling)


def _json_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build an object, unless a repeated key would drop a value."""
    entries: dict[str, Any] = {}
    for name, value in pairs:
        if name in entries and entries[name] != value and name != _JSON_COMMENT:
            raise ValueError(f"the key {name} is repeated")
        entries[name] = value
    return entries
