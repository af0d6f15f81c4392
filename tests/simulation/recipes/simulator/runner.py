"""Runs simulations: ``python -m tests.simulation.recipes lock --schedules 100000 --jobs 2``.

Each run has one seed. A failure prints the seed and a command to reproduce it. Schedules are identified by the hash of
their decisions, so duplicates count once and seeds are consumed until the requested number is reached.
"""

import argparse
import contextlib
import gc
import importlib
import logging
import multiprocessing
import sys
import time
import traceback
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from tests.simulation.recipes.simulator.scenario import Scenario

CHUNK = 250  # schedules per job of a worker process
SHOWN = 5  # failures printed in full
ENOUGH = 20  # stop after this many failures


type Build = Callable[[int], Scenario]


@dataclass(slots=True)
class Totals:
    """Statistics of several schedules."""

    runs: int = 0
    steps: int = 0
    entered: int = 0
    timeouts: int = 0
    leaked: int = 0
    traces: set[int] = field(default_factory=set)
    failures: list[tuple[int, str]] = field(default_factory=list)

    def add(self, other: Totals) -> None:
        """Add the statistics of other schedules."""
        self.runs += other.runs
        self.steps += other.steps
        self.entered += other.entered
        self.timeouts += other.timeouts
        self.leaked += other.leaked
        self.traces |= other.traces
        self.failures += other.failures

    def __str__(self) -> str:
        return (
            f"{self.runs} runs, {len(self.traces)} distinct schedules, {self.steps} steps, {self.entered} entries, "
            f"{self.timeouts} timeouts, {len(self.failures)} violations, {self.leaked} leaked keys"
        )


SCENARIOS: Final = (
    "barrier",
    "double_barrier",
    "event",
    "cache",
    "stm",
    "partitioner",
    "latch",
    "election",
    "lock",
    "locks",
    "queue",
    "queue_outcomes",
    "rwlock",
    "semaphore",
    "semaphore.long_queue",
    "registry",
    "registry.outages",
    "membership",
    "topic",
    "progress",
    "config",
    "rlock",
    "once",
    "unique",
    "every",
    "counter",
    "counter.crowd",
    "rate_limit",
    "handover",
    "overload",
    "admission",
    "pins",
)
"""Each is a module of `tests.simulation.recipes.scenarios` with a function ``build(seed)``, or names its function."""


def builder(name: str) -> Build:
    """Return the function that builds a seed's scenario."""
    module, _, function = name.partition(".")
    build: Build = getattr(importlib.import_module(f"tests.simulation.recipes.scenarios.{module}"), function or "build")
    return build


def run_one(build: Build, seed: int, totals: Totals) -> None:
    """Run the schedule of one seed and count it."""
    scenario = build(seed)
    try:
        scenario.run()
    except Exception:  # any exception is the result of the schedule
        totals.failures.append((seed, traceback.format_exc()))
        totals.leaked += len(scenario.left_behind)
    totals.runs += 1
    totals.steps += scenario.world.steps
    totals.entered += len(scenario.entered)
    totals.timeouts += scenario.timeouts
    totals.traces.add(scenario.world.choices.trace)


def run_many(build: Build, seeds: range) -> Totals:
    """Run the schedules of these seeds in this process."""
    totals = Totals()
    # A world is one large reference cycle, and collecting it immediately would cost more than running it.
    was_enabled = gc.isenabled()
    gc.disable()
    gc.freeze()  # avoids rescanning imported modules

    try:
        for position, seed in enumerate(seeds):
            run_one(build, seed, totals)
            if position % 50 == 49:
                gc.collect()
    finally:
        gc.unfreeze()
        if was_enabled:
            gc.enable()
    return totals


def _chunk(job: tuple[str, int, int]) -> Totals:
    name, first, count = job
    logging.disable(logging.ERROR)  # the faults cause thousands of warnings and errors
    return run_many(builder(name), range(first, first + count))


def run(name: str, *, schedules: int, seed: int = 0, jobs: int = 1) -> Totals:
    """Run seeds from `seed` until there are `schedules` distinct schedules or too many failures."""
    totals = Totals()
    with contextlib.ExitStack() as stack:
        map_chunks: Callable[..., Iterable[Totals]] = map
        if jobs > 1:
            map_chunks = stack.enter_context(multiprocessing.get_context("spawn").Pool(jobs)).imap_unordered
        while len(totals.traces) < schedules and len(totals.failures) < ENOUGH:
            end = seed + schedules - len(totals.traces)
            chunks = [(name, first, min(CHUNK, end - first)) for first in range(seed, end, CHUNK)]
            for part in map_chunks(_chunk, chunks):
                totals.add(part)
            seed = end
    return totals


def main(arguments: list[str] | None = None) -> int:
    """Run the command and return its exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.recipes", description=__doc__)
    parser.add_argument("scenario", choices=sorted(SCENARIOS))
    parser.add_argument("--schedules", type=int, default=10_000, help="distinct schedules")
    parser.add_argument("--seed", type=int, default=0, help="first seed")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    options = parser.parse_args(arguments)

    began = time.monotonic()
    totals = run(options.scenario, schedules=options.schedules, seed=options.seed, jobs=options.jobs)

    for failed, text in sorted(totals.failures)[:SHOWN]:
        print(
            f"seed {failed}: python -m tests.simulation.recipes {options.scenario} --schedules 1 --seed {failed}"
            f"\n{text}"
        )

    print(f"{options.scenario}: {totals}, {time.monotonic() - began:.1f} s")
    return 1 if totals.failures else 0


if __name__ == "__main__":
    sys.exit(main())
