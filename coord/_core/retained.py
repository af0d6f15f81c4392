"""Keeps open objects alive, so that an application need not store the result of ``open()``."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from coord._core.waiting import Listen


class Retained[T]:
    """Objects that stay alive, along with the clients they refer to, until the object or its client is closed."""

    def __init__(self) -> None:
        self._removers: dict[T, list[Callable[[], None]]] = {}

    def add(self, item: T, on_close: Listen) -> None:
        """Keep `item` until it is discarded, or `on_close` reports that its client is closed."""
        removers = self._removers.setdefault(item, [])  # first, because `on_close` may call back immediately
        removers.append(on_close(partial(self.discard, item)))

    def discard(self, item: T) -> None:
        """Stop keeping `item`. Idempotent."""
        for remove in self._removers.pop(item, ()):
            remove()

    def all(self) -> list[T]:
        """Return the objects, oldest first."""
        return list(self._removers)
