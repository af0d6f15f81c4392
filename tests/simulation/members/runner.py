"""Runs schedules of complete members. A failure prints its seed, its last events and a command to reproduce it."""

import argparse
import contextlib
import gc
import multiprocessing
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from tests.simulation.members.defects import DEFECTS
from tests.simulation.members.simulation import ALL_FAULTS, Simulation

_NOTES: Final = 30
_MAX_FAILURES: Final = 10


def run_one(seed: int, *, defect: str = "", fault: str = "", verbose: bool = False) -> tuple[Counter[str], str]:
    """Return the statistics of a schedule, and the report of its failure if it failed."""
    simulation = Simulation(seed, fault=fault, verbose=verbose)
    report = ""

    gc.disable()  # finalizers would run at nondeterministic times
    try:
        with DEFECTS[defect].installed() if defect else contextlib.nullcontext():
            simulation.run()
    except Exception:
        notes = simulation.world.notes[0 if verbose else -_NOTES :]
        repeat = f"seed {seed}: python -m tests.simulation.members --schedules 1 --seed {seed} --verbose"
        repeat += f" --defect {defect}" if defect else ""
        repeat += f" --fault {fault}" if fault else ""
        report = "\n".join((repeat, *notes, traceback.format_exc()[-4000:]))
    finally:
        gc.enable()

    counts = {
        "schedules": 1,
        "virtual seconds": round(simulation.world.now),
        "callbacks": next(simulation.world.numbers),
    }
    return simulation.clients.counts + Counter(counts), report


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.members", description=__doc__)
    parser.add_argument("--schedules", type=int, default=100, help="seeds to run")
    parser.add_argument("--seed", type=int, default=0, help="first seed")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--defect", choices=DEFECTS, help="put a defect back into the server")
    faults = sorted({fault.__name__ for fault in ALL_FAULTS})
    parser.add_argument("--fault", choices=faults, help="add this fault to every schedule")
    parser.add_argument("--verbose", action="store_true", help="print all events and server logs of a failure")
    options = parser.parse_args()

    began = time.monotonic()
    totals = Counter[str]()
    failures = 0

    with contextlib.ExitStack() as stack:
        map_seeds: Callable[..., Iterable[tuple[Counter[str], str]]] = map
        if options.jobs > 1:
            map_seeds = stack.enter_context(multiprocessing.get_context("spawn").Pool(options.jobs)).imap

        seeds = range(options.seed, options.seed + options.schedules)
        run = partial(run_one, defect=options.defect, fault=options.fault, verbose=options.verbose)
        for counts, report in map_seeds(run, seeds):
            totals += counts
            if report:
                print(report, flush=True)
                failures += 1
                if failures == _MAX_FAILURES:
                    break

    summary = ", ".join(f"{count} {name}" for name, count in sorted(totals.items()))
    print(f"members: {summary}, {failures} violations, {time.monotonic() - began:.1f} s")
    return 1 if failures else 0
