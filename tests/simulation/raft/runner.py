"""Runs simulated groups: ``python -m tests.simulation.raft --schedules 20000 --jobs 2``.

Each run has one seed. A failure prints the seed, the last events, and a command to reproduce it.
"""

import argparse
import contextlib
import gc
import multiprocessing
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from tests.simulation.raft.simulation import STEPS, Simulation

CHUNK: Final = 50  # seeds per job of a worker process
PRINTED: Final = 3  # failures printed in full
MAX_FAILURES: Final = 20  # stop after this many failures
_COLLECT_EVERY: Final = 20  # runs between garbage collections


@dataclass(slots=True)
class Totals:
    """Statistics of several runs."""

    counts: Counter[str] = field(default_factory=Counter)
    traces: set[int] = field(default_factory=set)
    failures: list[tuple[int, str]] = field(default_factory=list)

    def add(self, other: Totals) -> None:
        """Add the statistics of other runs."""
        self.counts.update(other.counts)
        self.traces |= other.traces
        self.failures += other.failures

    def __str__(self) -> str:
        counts = ", ".join(f"{count} {name}" for name, count in self.counts.items())
        return f"{counts}, {len(self.traces)} distinct schedules, {len(self.failures)} violations"


def run_one(seed: int, totals: Totals, *, steps: int = STEPS) -> None:
    """Run one seed and add its statistics."""
    simulation = Simulation(seed, steps=steps)
    try:
        simulation.run()
    except Exception:  # any exception is the result of the run
        totals.failures.append((seed, f"{simulation.state()}\n{traceback.format_exc()}"))
    totals.counts.update(simulation.counts())
    totals.traces.add(simulation.events.trace)


def run_many(seeds: Iterable[int], *, steps: int = STEPS) -> Totals:
    """Run these seeds in this process."""
    totals = Totals()
    # A simulation has many reference cycles, and collecting them after every run would be slow.
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        for position, seed in enumerate(seeds, 1):
            run_one(seed, totals, steps=steps)
            if position % _COLLECT_EVERY == 0:
                gc.collect()
    finally:
        if was_enabled:
            gc.enable()
    return totals


def _chunk(job: tuple[range, int]) -> Totals:
    return run_many(job[0], steps=job[1])


def run(seeds: range, *, steps: int = STEPS, jobs: int = 1) -> Totals:
    """Run `seeds`. Stops early after too many failures."""
    totals = Totals()
    chunks = ((seeds[first : first + CHUNK], steps) for first in range(0, len(seeds), CHUNK))
    with contextlib.ExitStack() as stack:
        map_chunks: Callable[..., Iterable[Totals]] = map
        if jobs > 1:
            map_chunks = stack.enter_context(multiprocessing.get_context("spawn").Pool(jobs)).imap_unordered
        for part in map_chunks(_chunk, chunks):
            totals.add(part)
            if len(totals.failures) >= MAX_FAILURES:
                break
    return totals


def main(arguments: list[str] | None = None) -> int:
    """Run the command and return its exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.raft", description=__doc__)
    parser.add_argument("--schedules", type=int, default=1000, help="seeds to run")
    parser.add_argument("--steps", type=int, default=STEPS, help="steps of each, at least")
    parser.add_argument("--seed", type=int, default=0, help="first seed")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    options = parser.parse_args(arguments)

    began = time.monotonic()
    totals = run(range(options.seed, options.seed + options.schedules), steps=options.steps, jobs=options.jobs)

    repeat = f"python -m tests.simulation.raft --schedules 1 --steps {options.steps} --seed"
    for failed, text in sorted(totals.failures)[:PRINTED]:
        print(f"seed {failed}: {repeat} {failed}\n{text}")
    if len(totals.failures) > 1:
        print("failed seeds:", *sorted(seed for seed, _ in totals.failures))

    print(f"raft: {totals}, {time.monotonic() - began:.1f} s")
    return 1 if totals.failures else 0
