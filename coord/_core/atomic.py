"""Decides races without a mutex, which a signal handler or a finalizer could leave locked."""

from collections.abc import Callable
from functools import partial


class AtomicFlag:
    """A flag that exactly one caller gets to set: the first caller wins.

    It is safe for threads, signal handlers and finalizers, because `list.pop` is a single step under the GIL. Reading a
    bool and then assigning it would be two steps, and another caller could read it in between.
    """

    __slots__ = ("_unset",)

    def __init__(self) -> None:
        self._unset = [True]

    def __bool__(self) -> bool:
        return not self._unset

    def try_set(self) -> bool:
        """Set the flag. Return False if it was already set."""
        try:
            return self._unset.pop()
        except IndexError:
            return False


class AtomicSlot[T]:
    """A place for one value, which the first caller fills: a compare-and-set.

    Each operation is a single step under the GIL, because it is one call of a dict's method. They are bound directly,
    since entering a method written in Python would let a signal handler or another thread run first.

    Attributes:
        fill: Stores its argument if the slot is empty. Returns the value that is then in the slot.
        get: Returns the value, or None if the slot is empty.
        take: Like `get`, and empties the slot.
    """

    __slots__ = ("fill", "get", "take")

    def __init__(self) -> None:
        cell: dict[None, T] = {}
        self.fill: Callable[[T], T] = partial(cell.setdefault, None)
        self.get: Callable[[], T | None] = partial(cell.get, None)
        self.take: Callable[[], T | None] = partial(cell.pop, None, None)
