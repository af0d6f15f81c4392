"""The functions of `coord.ops`."""

import inspect

import pytest

from coord import ops
from coord.errors import UsageError

FUNCTIONS = [name for name in ops.__all__ if inspect.isfunction(getattr(ops, name))]


@pytest.mark.parametrize("name", FUNCTIONS)
def test_every_function_accepts_a_str_as_the_key(name: str) -> None:
    """Each function builds an operation or a condition, whose key must be the str encoded as UTF-8."""
    function = getattr(ops, name)

    # Only `unchanged` has a second required argument.
    other_arguments = [None] if function is ops.unchanged else []

    assert function("größe", *other_arguments).key == "größe".encode()


def test_a_condition_has_no_truth_value() -> None:
    with pytest.raises(UsageError, match="no truth value"):
        _ = ops.exists("a") and ops.exists("b")
    with pytest.raises(UsageError, match="no truth value"):
        _ = 0 < ops.version("a") < 5

    assert ops.exists("a") in {ops.exists("a")}
    with pytest.raises(AssertionError, match="key"):  # pytest can still explain a difference
        assert ops.exists("a") == ops.exists("b")
