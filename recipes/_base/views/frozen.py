"""Read-only containers for results that all readers of a view share.

Unlike `frozendict` and `tuple`, they subclass `dict` and `list`, so they compare, print and serialize the same way.
Copies are plain, mutable containers.
"""

from __future__ import annotations

from typing import Any, NoReturn


def _refuse_change(self: object, *_: Any, **__: Any) -> NoReturn:
    raise TypeError("this value is shared and read-only: modify a copy, or store a new value with update()")


class FrozenDict[K, V](dict[K, V]):
    """A read-only dict."""

    __slots__ = ()
    __setitem__ = __delitem__ = __ior__ = _refuse_change
    clear = pop = popitem = setdefault = update = _refuse_change

    def __reduce__(self) -> tuple[Any, ...]:
        return (dict, (dict(self),))


class FrozenList[V](list[V]):
    """A read-only list."""

    __slots__ = ()
    __setitem__ = __delitem__ = __iadd__ = __imul__ = _refuse_change
    append = clear = extend = insert = pop = remove = reverse = sort = _refuse_change

    def __reduce__(self) -> tuple[Any, ...]:
        return (list, (list(self),))


class FrozenSet[V](set[V]):
    """A read-only set. pydantic warns when it serializes a `frozenset` in a field that is declared as `set`."""

    __slots__ = ()
    __ior__ = __iand__ = __isub__ = __ixor__ = _refuse_change
    add = clear = discard = pop = remove = update = _refuse_change
    difference_update = intersection_update = symmetric_difference_update = _refuse_change

    def __repr__(self) -> str:
        return repr(set(self))

    def __reduce__(self) -> tuple[Any, ...]:
        return (set, (set(self),))


def freeze_fields(result: object, *names: str) -> None:
    """Replace the mappings in a frozen dataclass with read-only copies. Call this in ``__post_init__``."""
    for name in names:
        object.__setattr__(result, name, FrozenDict(getattr(result, name)))
