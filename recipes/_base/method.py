"""Descriptors that turn recipes into methods of the clients."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, wraps
from types import MethodType
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

P = ParamSpec("P")
Q = ParamSpec("Q")
R = TypeVar("R")
T = TypeVar("T")


class recipe(Generic[P, R]):  # noqa: N801  # reads like a decorator
    """A method that calls a recipe with the client as its first argument.

    Args:
        load: Returns the recipe. It is called on first use, so that a program imports only the recipes that it uses.
    """

    def __init__(self, load: Callable[[], Callable[Concatenate[Any, P], R]]) -> None:
        self._load = cache(load)

    @staticmethod
    def of(make: Callable[Concatenate[Any, Q], T]) -> recipe[Q, T]:
        """The method for a recipe that is already imported."""
        return recipe(lambda: make)

    def __get__(self, client: object, owner: type | None = None) -> Callable[P, R]:
        """The recipe for this client, with its own signature and documentation."""
        make = self._load()
        return make if client is None else MethodType(make, client)  # type: ignore[return-value]  # of a class


class kept_recipe(recipe[P, R]):  # noqa: N801  # as `recipe`
    """A `recipe` that makes an entry and calls its `keep`.

    The constructor of the entry cannot do it: Python runs signal handlers when a class has been called, but not when a
    function returns. If a handler raised there, the key would stay stored, and nobody could close the entry.
    """

    def __init__(self, load: Callable[[], Callable[Concatenate[Any, P], R]]) -> None:
        super().__init__(lambda: _keeping(load()))


def _keeping(make: Callable[Concatenate[Any, P], R]) -> Callable[Concatenate[Any, P], R]:
    @wraps(make, updated=())
    def function(client: Any, /, *args: P.args, **kwargs: P.kwargs) -> R:
        entry: Any = make(client, *args, **kwargs)
        return entry.keep()  # type: ignore[no-any-return]  # `keep` returns the entry

    return function
