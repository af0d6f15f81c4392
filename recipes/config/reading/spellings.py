"""Decides between the spelling of an unquoted value and what its format makes of it. Nothing else does.

Files, environment variables and stored texts are all parsed into `Unquoted` values, and `settle` replaces those once
the type is known. A field that takes numbers or booleans, or has no type, gets the value, and any other field the
spelling. If its type allows both, or a tool does not know it, the value counts only if JSON would agree.

A validator with ``mode="before"`` gets a plain ``8`` as a number, unless the whole field is a string or has
``NoDecode``.
"""

from __future__ import annotations

import json
import math
import os
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import date, time
from numbers import Number
from typing import Any, Final, NoReturn

from coord.errors import ConfigInvalid
from coord.recipes.config.model.expected import UNKNOWN, Expected


@dataclass(frozen=True, slots=True)
class Unquoted:
    """A boolean, a number or a date, such as False with the spelling ``NO``. A bare heading has no spelling."""

    value: Any
    spelling: str
    line: int = field(default=0, compare=False)

    def __repr__(self) -> str:
        return self.spelling


def spelled_float(spelling: str) -> Unquoted:
    """Return a float of JSON or TOML with its digits."""
    return Unquoted(float(spelling), spelling.replace("_", "").removeprefix("+"))


def json_or_text(text: str, *, with_spellings: bool = False) -> Any:
    """Parse a string as JSON, or return it unchanged if it is not valid JSON."""
    try:
        return (_SPELLING_JSON if with_spellings else _STRICT_JSON).decode(text)
    except ValueError, RecursionError:
        return text


def _refuse_constant(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is not valid JSON")


_STRICT_JSON: Final = json.JSONDecoder(parse_constant=_refuse_constant)
_SPELLING_JSON: Final = json.JSONDecoder(parse_constant=_refuse_constant, parse_float=spelled_float)

UNTYPED_FALSE: Final = "without a type, False is a string, which is true; write false, or give the field a default"

_NUMBER: Final = os.urandom(16).hex()


def to_json(value: Any, indent: int | None = None) -> str:
    """Write JSON in which each float keeps its spelling. `json.dumps` has no option for that, so they are marked."""

    def as_string(part: object) -> str:
        if isinstance(part, date | time):
            return part.isoformat()
        if isinstance(part, Unquoted | Number):
            return f"{_NUMBER}{part!s}"
        raise TypeError(f"JSON has no type for {type(part).__name__}")

    separators = (",", ": " if indent else ":")
    text = json.dumps(value, ensure_ascii=False, indent=indent, separators=separators, default=as_string)
    return re.sub(f'"{_NUMBER}([^"]*)"', r"\1", text)


def untyped_value(text: str) -> Any:
    """Return what a reader without a type makes of a text. ``12e345`` is a digest or the like, and not infinity."""
    value = json_or_text(text)
    return text if type(value) is float and math.isinf(value) else value


type Undecided = Callable[[Unquoted], Any]


def settle_document(document: dict[Any, Any], expected: Expected) -> dict[Any, Any]:
    """Like `settle`, for a whole file. Its top-level keys are names or paths."""
    return {str(name): settle(part, expected.at(str(name)), str(name)) for name, part in document.items()}


def settle(value: Any, expected: Expected, path: str, undecided: Undecided = lambda found: found.value) -> Any:
    """Replace each unquoted part of a value with its spelling or its value.

    `undecided` is called for a part that could be either, and that all formats read alike. `path` is used in errors.

    Raises:
        ConfigInvalid: If a part could be either, and is not such a one.
    """
    if isinstance(value, list | tuple):
        if all(type(part) is str for part in value):
            return value
        return type(value)(settle(part, expected.item(index), path, undecided) for index, part in enumerate(value))
    if isinstance(value, set):
        return {settle(part, expected.item(0), path, undecided) for part in value}
    if isinstance(value, dict):
        return dict(_settle_entry(key, part, expected, path, undecided) for key, part in value.items())

    if isinstance(value, int):  # the parsers of JSON and TOML do not tell its spelling
        value = Unquoted(value, str(value).lower())
    return _choose(value, expected, path, undecided) if isinstance(value, Unquoted) else value


def _settle_entry(key: Any, value: Any, expected: Expected, path: str, undecided: Undecided) -> tuple[Any, Any]:
    if isinstance(key, str) and isinstance(value, str):
        return key, value

    name = str(key)
    inner = expected.entry(name)
    if expected.declares(name):  # an error must not name the key of a map, which may be a secret
        path = f"{path}/{name}"
    elif not inner.cores:  # a file may give a field of a nested model by its path
        inner = expected.at(name)

    if isinstance(key, Unquoted):
        key = _choose(key, expected.key(name), path, undecided)
    return (name if isinstance(key, Unquoted) else key), settle(value, inner, path, undecided)


def _choose(unquoted: Unquoted, expected: Expected, path: str, undecided: Undecided) -> Any:
    value, spelling = unquoted.value, unquoted.spelling
    if not spelling:
        return value
    if expected.is_intercepted and (to_json(value) == spelling or not expected.takes_text(spelling)):
        return value
    if expected.has("time") and json_or_text(spelling) == value:  # the seconds since midnight, unlike YAML's 22:30
        return value
    if expected.cores and not expected.takes_value(value):
        return spelling
    if not expected.takes_text(spelling):
        return value

    # An int cannot hold a fraction, so 1.10 is text for ``int | str``.
    others = Expected(tuple(core for core in expected.cores if core["type"] != "int"))
    if isinstance(value, float) and not value.is_integer() and not others.takes_value(value):
        return spelling

    if spelling.lstrip("+-.").lower() in ("inf", "nan"):
        return value
    if value in (math.inf, -math.inf):  # as in `untyped_value`
        return spelling
    if json_or_text(spelling.lower()) == value:
        return undecided(unquoted)
    if expected.is_untyped():
        return value
    if isinstance(value, date):
        return undecided(unquoted)

    # The value may be a secret, so the message does not quote it.
    meant = "true or false" if isinstance(value, bool) else "a plain decimal number"
    where = f" in line {unquoted.line}" if unquoted.line else ""
    reason = "its type is not published, or not readable" if UNKNOWN in expected.cores else "it could also be text"
    raise ConfigInvalid(f"{path}: a value or key{where} is ambiguous: {reason}; put it in quotes, or write {meant}")
