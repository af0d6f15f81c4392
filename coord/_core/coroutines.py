"""Runs the program of a recipe without an event loop.

A program is an ``async def`` that awaits only the methods of a `coord.port.Port`. Those of the blocking port never
suspend, so a single ``send(None)`` runs the program to its end in the calling thread. Tracebacks are normal, and Ctrl-C
interrupts the program like any other code.
"""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, TypeVar

from coord.errors import CertificateError

T = TypeVar("T")


def run_blocking(program: Coroutine[Any, Any, T]) -> T:
    """Run `program` in the calling thread and return its result.

    Raises:
        RuntimeError: If the program awaited something else than the methods of a blocking port.
    """
    try:
        awaited = program.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    except CertificateError as error:
        # The message says what to configure. A long traceback of coord's internals would only hide it.
        raise error.with_traceback(None) from None
    program.close()
    raise RuntimeError(f"a program without an event loop awaited {awaited!r}; it may only await methods of its port")
