"""Thread-safe iteration over weak containers."""

from __future__ import annotations

from typing import Any, TypeVar
from weakref import WeakKeyDictionary

K = TypeVar("K")


def live_keys(table: WeakKeyDictionary[K, Any]) -> list[K]:
    """Return the keys of a table. Unlike ``list(table)``, this cannot fail if another thread adds one."""
    return [key for reference in table.keyrefs() if (key := reference()) is not None]
