"""Encodes and parses the values that recipes store."""

from __future__ import annotations

import functools
import json
from collections.abc import Callable
from typing import Any, Final, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

PARSE_ERRORS: Final = (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError)
"""Exceptions that parsing a stored value can raise.

Other applications may have written the value, so it may contain 1e999, a string in place of an object, or JSON nested a
million levels deep.
"""


_COMPACT: Final = json.JSONEncoder(separators=(",", ":"))  # with options, `json.dumps` creates one for each call


def encode_json(value: object, **options: Any) -> bytes:
    """Encode a value as compact JSON."""
    if options:
        return json.dumps(value, separators=(",", ":"), **options).encode()
    return _COMPACT.encode(value).encode()


def none_if_invalid(parse: Callable[P, T]) -> Callable[P, T | None]:
    """Decorate a parser so that it returns None instead of raising one of `PARSE_ERRORS`."""

    @functools.wraps(parse)
    def lenient(*args: P.args, **kwargs: P.kwargs) -> T | None:
        try:
            return parse(*args, **kwargs)
        except PARSE_ERRORS:
            return None

    return lenient
