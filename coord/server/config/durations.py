"""Parses durations in Go's syntax."""

import re

_DURATION_UNITS_S = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0}
_DURATION_PART = re.compile(r"(\d+(?:\.\d*)?|\.\d+)(ns|us|µs|ms|s|m|h)")


def parse_duration(text: str) -> float:
    """Convert a Go duration such as ``1h30m`` or ``100ms`` to seconds.

    Raises:
        ValueError: If the string is not a valid duration.
    """
    if text.startswith("-"):
        sign = -1.0
        body = text[1:]
    else:
        sign = 1.0
        body = text.removeprefix("+")
    if body == "0":  # the only duration without a unit
        return 0.0

    # `findall` skips what it cannot match, so check that the parts make up the whole text.
    parts = _DURATION_PART.findall(body)
    if not parts or "".join(number + unit for number, unit in parts) != body:
        raise ValueError(f"not a duration: {text!r}")
    return sign * float(sum(float(number) * _DURATION_UNITS_S[unit] for number, unit in parts))
