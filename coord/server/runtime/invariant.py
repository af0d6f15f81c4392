"""Assertions that `python -O` cannot strip.

Bad input raises an exception from `coord.errors`. A broken invariant is a bug in coord and stops the server, which
could otherwise return wrong results.
"""

from __future__ import annotations


class InvariantBroken(AssertionError):
    """A condition that must always hold is false."""


def invariant(condition: object, what: str, **facts: object) -> None:
    """Check that `condition` is true.

    Raises:
        InvariantBroken: The condition is false. The message includes `what` and the given values.
    """
    if not condition:
        detail = ", ".join(f"{name}={value!r}" for name, value in facts.items())
        message = f"{what} ({detail})" if detail else what
        raise InvariantBroken(message)
