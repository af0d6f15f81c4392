"""Resolves the aliases that a ``type`` statement creates.

A recursive alias, such as ``JsonValue``, has to be stored as one value. Keys for its parts are logged and ignored.
"""

from __future__ import annotations

from typing import Annotated, Any, ForwardRef, Literal, TypeAliasType, TypeVar, get_args, get_origin


def resolve_alias(kind: Any) -> Any:
    """Return the type that an alias names. Return any other type, and an alias that may be recursive, unchanged."""
    alias = get_origin(kind) or kind
    if not isinstance(alias, TypeAliasType) or _may_contain(alias.__value__, alias, ()):
        return kind

    # Substitute the arguments of a generic alias: with ``type Names[T] = list[T]``, ``Names[str]`` is ``list[str]``.
    value = alias.__value__
    arguments = dict(zip(alias.__type_params__, get_args(kind), strict=False))
    if isinstance(value, TypeVar):
        value = arguments.get(value, value)
    elif arguments and (parameters := getattr(value, "__parameters__", ())):
        value = value[tuple(arguments.get(parameter, Any) for parameter in parameters)]

    return resolve_alias(value)


def _may_contain(kind: Any, alias: Any, visited: tuple[Any, ...]) -> bool:
    """Return whether a type refers to `alias`, or has a forward reference that might."""
    origin: Any = get_origin(kind) or kind
    if origin is alias or isinstance(kind, str | ForwardRef):
        return True

    # The values of a `Literal` and the metadata of `Annotated` are not types, even if they are strings.
    parts = get_args(kind)
    if get_origin(kind) is Literal:
        parts = ()
    elif origin is Annotated:
        parts = parts[:1]

    # Look inside other aliases too, but only once, because they may be recursive themselves.
    if isinstance(origin, TypeAliasType) and origin not in visited:
        parts = (*parts, origin.__value__)
        visited = (*visited, origin)
    return any(_may_contain(part, alias, visited) for part in parts)
