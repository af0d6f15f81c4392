"""The values of a request's path parameters, for the name of a FastAPI lock.

FastAPI converts an endpoint's parameters only after it has run the dependencies, so the lock has to do that itself.

Two routes can share an endpoint and differ in their other dependencies. They must take the same lock, so those
dependencies have no say in a value that the endpoint receives.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import date
from typing import Any
from uuid import UUID

from starlette.requests import HTTPConnection


def path_parameters(connection: HTTPConnection) -> dict[str, Any]:
    """Return the path parameters as the endpoint receives them, directly or else through its own dependencies."""
    # Since FastAPI 0.137, an included route knows neither the prefix nor the dependencies of `include_router`.
    included = connection.scope.get("fastapi", {}).get("effective_route_context")
    endpoint = getattr(included, "dependant", None) or connection.scope["route"].dependant

    # A dependency has a name if its result is an argument of the endpoint.
    arguments = _with_nested([dependency for dependency in endpoint.dependencies if dependency.name])
    others = _with_nested([dependency for dependency in endpoint.dependencies if not dependency.name])

    # The others may still say that a parameter is an ID, as a router's check of a tenant does. They cannot change text.
    given = connection.path_params
    ids = _converted(given, others, text=False)
    return given | ids | _converted(given, arguments) | _converted(given, [endpoint])


def _with_nested(dependants: list[Any]) -> list[Any]:
    for dependant in dependants:  # the list grows during the loop
        dependants += dependant.dependencies
    return dependants


def _converted(given: dict[str, Any], dependants: Sequence[Any], *, text: bool = True) -> dict[str, Any]:
    """Return the parameters that `dependants` declare. Without `text`, a validator's change to a str is ignored."""
    values: dict[str, Any] = {}
    for name, field in _fields(dependants):
        if name not in given:
            continue
        values.setdefault(name, given[name])

        # Several dependants may declare the parameter, and a validator must not get its own result.
        value, errors = field.validate(given[name])
        if errors:
            continue

        is_changed_text = type(value) is str and value != given[name]
        if type(value) in (int, float, UUID) or (text and is_changed_text):
            values[name] = value
        elif type(value) is date:
            values[name] = value.isoformat()  # text, because the name may format it as such
    return values


def _fields(dependants: Sequence[Any]) -> Iterator[tuple[str, Any]]:
    """Yield the declared parameters, with their names in the URL."""
    for dependant in dependants:
        # The context of an included route is private. Without it, the parameters of a prefix count as query parameters.
        for field in (*dependant.path_params, *dependant.query_params):
            yield getattr(field, "validation_alias", None) or field.alias, field
