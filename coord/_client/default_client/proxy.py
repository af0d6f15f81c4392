"""Recipes that resolve their client lazily."""

from __future__ import annotations

from collections.abc import Callable

from coord._client.background import AsyncBackgroundTask, TaskFunction
from coord._client.client import AsyncClient
from coord._client.network_backend import AsyncBackend
from coord._lifecycle.work import INTERNAL, StopRule
from coord.recipes._methods import AsyncRecipes


class AsyncDefaultClient(AsyncRecipes):
    """The recipes, bound to whichever client `resolve` returns at call time.

    A decorator such as ``@coord.once("migrate")`` is applied at import time, usually before the application has
    configured a client.
    """

    def __init__(self, resolve: Callable[[], AsyncClient]) -> None:
        self._client = resolve

    def __repr__(self) -> str:
        return "<the default client>"

    @property
    def _backend(self) -> AsyncBackend:
        return self._client()._backend

    @property
    def timeout(self) -> float | None:
        """See `AsyncClient.timeout`."""
        return self._client().timeout

    def _background(self, function: TaskFunction, *, name: str, rule: StopRule = INTERNAL) -> AsyncBackgroundTask:
        return self._client()._background(function, name=name, rule=rule)
