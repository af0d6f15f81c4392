"""Finds out whether a parameter is declared as an ID: an `int` or a `UUID`, which text can spell in several ways.

An annotation may be an object, text or a mixture of both, and may use names that exist only for type checkers. So
`typing.get_type_hints` does not work, and a plain ID is recognized by its text. Anything else is unwrapped one step at
a time. An alias whose own name is undefined at run time remains unknown.
"""

from __future__ import annotations

import inspect
import re
import sys
from annotationlib import Format, ForwardRef, call_evaluate_function
from collections.abc import Callable, Mapping
from functools import partial
from types import NoneType
from typing import Annotated, Any, Final, NewType, TypeAliasType, TypeVar, Union, get_args, get_origin
from uuid import UUID

type IdType = Callable[[str], object]

_PLAIN_ID: Final = re.compile(r"""(?:[\w.]*(?:Annotated|Optional|ForwardRef)[\[(]|['"]|uuid\.)*(int|UUID)(?![\w.])""")
"""The start of an annotation that declares an ID."""


def id_type(parameter: inspect.Parameter, function: Callable[..., Any]) -> IdType | None:
    """Return `int` or `UUID` if a parameter of `function` declares one of them, or a union that begins with it."""
    try:
        return _find(parameter.annotation, _globals_of(function), {})
    except Exception:  # noqa: BLE001 - an annotation can be any expression, and Python itself never evaluates it
        return None


def _find(kind: Any, names: dict[str, Any], variables: Mapping[object, IdType | None]) -> IdType | None:
    """Return the ID in a type, given the global `names`, and the ID for which each type variable stands."""
    if plain := _PLAIN_ID.match(inspect.formatannotation(kind)):
        return int if plain[1] == "int" else UUID

    origin = get_origin(kind) or kind
    if isinstance(origin, TypeAliasType):
        return _find_in_alias(origin, [_find(argument, names, variables) for argument in get_args(kind)])
    if isinstance(kind, TypeVar):
        return variables.get(kind)

    inner: object
    if isinstance(kind, str):
        inner = ForwardRef(kind)
    elif isinstance(kind, ForwardRef):
        inner = _evaluate(kind, names)
    elif isinstance(kind, NewType):
        inner = kind.__supertype__
    elif origin in (Annotated, Union):
        inner = next(argument for argument in get_args(kind) if argument is not NoneType)
    else:
        return None
    return _find(inner, names, variables)


def _find_in_alias(alias: Any, arguments: list[IdType | None]) -> IdType | None:
    """Return the ID in an alias, given the IDs in its type arguments."""
    names = _globals_of(alias)
    variables: dict[object, IdType | None] = dict(zip(alias.__type_params__, arguments, strict=False))
    for omitted in alias.__type_params__[len(arguments) :]:
        if omitted.has_default():
            variables[omitted] = _find(
                call_evaluate_function(omitted.evaluate_default, Format.FORWARDREF), names, variables
            )

    value = call_evaluate_function(alias.evaluate_value, Format.FORWARDREF, owner=alias)
    return _find(value, names, variables)


class _Undefined(type):
    """Stands for a name that exists only for type checkers. Unlike a `ForwardRef`, it leaves a union a union."""

    def __getattr__(cls, name: str) -> _Undefined:
        if name.startswith("_"):
            raise AttributeError(name)
        return _undefined(name)

    def __getitem__(cls, _arguments: object) -> _Undefined:
        return cls

    def __call__(cls, *_args: object, **_kwargs: object) -> _Undefined:
        return cls


def _undefined(name: str) -> _Undefined:
    return _Undefined(name, (), {"__module__": "builtins"})  # its text is then the bare name, such as "UUID"


def _evaluate(reference: ForwardRef, names: dict[str, Any]) -> Any:
    undefined: dict[str, _Undefined] = {}
    while True:
        try:
            return reference.evaluate(globals=names, locals=undefined)
        except NameError as error:
            if error.name is None or error.name in undefined:
                raise
            undefined[error.name] = _undefined(error.name)


def _globals_of(owner: Any) -> dict[str, Any]:
    """Return the global names that the annotations of a callable, or the value of an alias, refer to."""
    owner = inspect.unwrap(owner)
    if isinstance(owner, partial):
        return _globals_of(owner.func)

    module = sys.modules.get(getattr(owner, "__module__", ""))
    return getattr(owner, "__globals__", None) or getattr(module, "__dict__", {})
