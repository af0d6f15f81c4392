"""Refuses to pickle what cannot leave its process. `multiprocessing` pickles the target and the arguments of a child.

Without this, the error would name whichever lock or counter inside the object pickle happens to reach first.
"""

from __future__ import annotations

from typing import Any


class ProcessLocal:
    """The base of public classes that hold a connection, a thread or other state of their process."""

    __slots__ = ()

    def __reduce__(self) -> tuple[Any, ...]:
        raise TypeError(
            f"{type(self).__name__} cannot be pickled or copied, because it belongs to one process; "
            "create it in the child process instead"
        )
