"""Describes validation errors without the rejected values, which may be secrets."""

from __future__ import annotations

from typing import Any, Final, get_args

from coord.errors import ConfigInvalid
from coord.recipes.config.model.nodes import Node, Record


def without_input(error: Exception) -> Exception:
    """Copy a validation error so that a traceback does not print its input, which may contain secrets."""
    from pydantic_core import PydanticCustomError, ValidationError

    if not isinstance(error, ValidationError):
        return error

    # pydantic rebuilds only its own types of error by name, so each problem becomes a custom one with the same message.
    problems: list[Any] = error.errors()
    for problem in problems:
        problem["type"] = PydanticCustomError(problem["type"], problem["msg"], problem.get("ctx"))
    return ValidationError.from_exception_data(error.title, problems, hide_input=True)


def describe_error(error: Exception) -> str:
    """Format a validation error without the rejected values, which may be secrets."""
    from pydantic import ValidationError

    if not isinstance(error, ValidationError):
        return str(error) or type(error).__name__

    lines = []
    for problem in error.errors():
        path = "/".join(map(str, problem["loc"]))
        reason = problem["msg"].removeprefix("Value error, ")
        lines.append(f"{path}: {reason}".removeprefix(": "))
    return "; ".join(lines)


_SAFE_CONTEXT: Final = {"gt", "ge", "lt", "le", "multiple_of", "expected", "min_length", "max_length", "class_name"}
"""The parameters of pydantic's messages that come from the model, not from the input."""


def describe_rejection(error: Exception, schema: Record) -> str:
    """Describe a validation error in a message that other users may read.

    This omits the messages of custom validators and the keys of maps, because they may quote secrets.
    """
    from pydantic import ValidationError
    from pydantic_core.core_schema import ErrorType

    cause = error.__cause__ or error
    if isinstance(cause, ConfigInvalid):
        return str(cause)
    if not isinstance(cause, ValidationError):
        return f"rejected with {type(cause).__name__}"

    lines = []
    for problem in cause.errors():
        # A message is safe if it is one of pydantic's own, and all of its parameters come from the model.
        is_builtin = problem["type"] in get_args(ErrorType)
        if is_builtin and problem.get("ctx", {}).keys() <= _SAFE_CONTEXT:
            reason = problem["msg"]
        else:
            reason = f"invalid value ({problem['type']})"
        lines.append(f"{_declared_path(problem['loc'], schema)}: {reason}".removeprefix(": "))
    return "; ".join(dict.fromkeys(lines))  # without duplicates


def _declared_path(location: tuple[int | str, ...], node: Node) -> str:
    """Return the leading part of an error's location that consists of the model's own field names."""
    if not location or not isinstance(node, Record):
        return ""

    for name, child in node.fields.items():
        if location[0] in (name, node.aliases.get(name), *node.spellings.get(name, ())):
            return f"{name}/{_declared_path(location[1:], child)}".removesuffix("/")
    return ""
