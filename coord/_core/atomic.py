"""Decides races without a mutex, which a signal handler or a finalizer could leave locked."""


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
