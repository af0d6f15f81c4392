"""Validation of numeric arguments. A bool is never accepted as a number."""

from __future__ import annotations

import math

from coord.errors import UsageError


def check_int(value: object, name: str, *, minimum: int | None = None, maximum: int | None = None) -> int:
    """Return `value` if it is an int within the inclusive bounds.

    Raises:
        UsageError: If it is not an int or is out of bounds.
    """
    if isinstance(value, bool) or not isinstance(value, int):
        raise UsageError(f"{name} must be an int, got {type(value).__name__}")
    _check_bounds(value, name, minimum, maximum)
    return value


def check_number(value: object, name: str, *, minimum: float | None = None, maximum: float | None = None) -> float:
    """Return `value` if it is a finite int or float within the inclusive bounds.

    Raises:
        UsageError: If it is not a finite number or is out of bounds.
    """
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        raise UsageError(f"{name} must be a number, got {type(value).__name__}")
    if not -math.inf < value < math.inf:
        raise UsageError(f"{name} must be finite, got {value}")
    _check_bounds(value, name, minimum, maximum)
    return value


def _check_bounds(value: float, name: str, minimum: float | None, maximum: float | None) -> None:
    if minimum is not None and value < minimum:
        raise UsageError(f"{name} must be at least {minimum}, got {value}")
    if maximum is not None and value > maximum:
        raise UsageError(f"{name} must be at most {maximum}, got {value}")


def missing_attribute(owner: str, name: str, advice: str | None) -> AttributeError:
    """Return the error for a ``__getattr__``. `advice` replaces Python's suggestion of a similar name."""
    text = f"{owner} has no attribute {name!r}"
    if advice is None:
        return AttributeError(text)
    return AttributeError(f"{text}; {advice}", name=None)
