"""Assertions that `python -O` cannot strip.

Bad input raises an exception of `coord.errors`. A broken invariant is a defect of coord and ends the server, because it
could return wrong answers afterwards.
"""

from __future__ import annotations


class InvariantBroken(AssertionError):
    """A condition that must always hold is false."""


def invariant(condition: object, what: str, **facts: object) -> None:
    """Check that `condition` is true.

    Raises:
        InvariantBroken: It is not; the message has `what` and the facts.
    """
    if not condition:
        detail = ", ".join(f"{name}={value!r}" for name, value in facts.items())
        raise InvariantBroken(f"{what} ({detail})" if detail else what)
