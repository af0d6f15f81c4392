"""The functions of `coord.ops`."""

from __future__ import annotations

import inspect

import pytest

from coord import ops

FUNCTIONS = [name for name in ops.__all__ if inspect.isfunction(getattr(ops, name))]


@pytest.mark.parametrize("name", FUNCTIONS)
def test_every_function_accepts_a_str_as_the_key(name: str) -> None:
    """Each function builds an operation or a condition, whose key must be the str encoded as UTF-8."""
    function = getattr(ops, name)

    # Only `unchanged` has a second required argument.
    other_arguments = [None] if function is ops.unchanged else []

    assert function("größe", *other_arguments).key == "größe".encode()
