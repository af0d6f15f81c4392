"""Encodes and parses the values that recipes store."""

from __future__ import annotations

import functools
import json
from collections.abc import Callable
from copy import deepcopy
from datetime import UTC, datetime
from typing import Any, Final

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


def with_utc_times(value: object) -> object:
    """Return a copy in which all times with a zone are in UTC, or the value itself if it cannot be copied.

    A local time that daylight saving time repeats is never equal to the same moment in another zone (PEP 495).
    """
    # `deepcopy` records each part that it has copied in its second argument, by ID, and reuses those that are there.
    # So the first copy finds the times, and the second one replaces them.
    parts: dict[int, object] = {}
    try:
        deepcopy(value, parts)
        times = {key: part.astimezone(UTC) for key, part in parts.items() if isinstance(part, datetime) and part.tzinfo}
        return deepcopy(value, times)
    except Exception:  # noqa: BLE001 - copying runs the model's own code
        return value


def none_if_invalid[**P, T](parse: Callable[P, T]) -> Callable[P, T | None]:
    """Decorate a parser so that it returns None instead of raising one of `PARSE_ERRORS`."""

    @functools.wraps(parse)
    def lenient(*args: P.args, **kwargs: P.kwargs) -> T | None:
        try:
            return parse(*args, **kwargs)
        except PARSE_ERRORS:
            return None

    return lenient
