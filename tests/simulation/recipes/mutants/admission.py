"""Bugs in the limit on a client's callers. The simulator must find each of them."""

import contextlib
from functools import partial
from typing import Any

from coord.recipes._base import admission
from tests.simulation.recipes.proof import Mutants, swap
from tests.simulation.recipes.scenarios.admission import crowded

MUTANTS = Mutants()
STUCK = "do not end|deadlock"

build_lock = partial(crowded, "lock")


@MUTANTS.enter("place_never_freed", "a caller whose wait in memory fails keeps its place", STUCK, build_lock)
def place_never_freed(stack: contextlib.ExitStack) -> None:
    original = admission._wait_in_memory

    async def wait(backend: Any, own: Any, callers: list[Any], *rest: Any) -> float:
        try:
            return await original(backend, own, callers, *rest)
        except BaseException:
            callers.insert(callers.index(own), admission.Caller())
            raise

    swap(stack, admission, "_wait_in_memory", wait)


@MUTANTS.enter("successor_not_woken", "a caller that leaves wakes nobody", STUCK, build_lock)
def successor_not_woken(stack: contextlib.ExitStack) -> None:
    swap(stack, admission, "_wake", lambda admitted: None)
