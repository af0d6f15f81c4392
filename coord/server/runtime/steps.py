"""Long-running work is written as a generator that yields the units of work done since its last yield.

A unit is about 2 µs: reading one key, or copying `UNIT_BYTES`. Work is counted instead of timed, so that the state
machine needs no clock and a simulation on virtual time can detect a step that is too long.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from heapq import merge
from itertools import batched
from typing import Final

type Steps[T] = Generator[int, None, T]

STEP: Final = 1000
"""The number of units after which a generator should yield."""

UNIT_BYTES: Final = 2048

WAIT: Final = -1
"""Yielded by work that cannot continue yet. It is resumed shortly afterwards."""


def finish[T](steps: Steps[T]) -> T:
    """Run all steps without yielding and return the result. For startup and tools."""
    while True:
        try:
            next(steps)
        except StopIteration as done:
            result: T = done.value
            return result


def sorted_steps[Sortable: (bytes, str, tuple[float, int])](items: list[Sortable]) -> Steps[Iterator[Sortable]]:
    """Sort `items` in runs. The returned iterator merges them, at one unit per item."""
    items_per_unit = 4
    run_length = items_per_unit * STEP

    runs = []
    for batch in batched(items, run_length):
        run = sorted(batch)
        runs.append(run)
        yield len(run) // items_per_unit
    return merge(*runs)
