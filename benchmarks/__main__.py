"""Compare coord with etcd and with other locks, and update docs/performance.md. The machine must be idle."""

import argparse
import sys
import time

from benchmarks import page, results
from benchmarks.measuring import Run
from benchmarks.suites import (
    clients,
    contention,
    discovery,
    disks,
    failover,
    gaps,
    growth,
    locks,
    memory,
    overload,
    profile,
    queues,
    recipes,
    scale,
    server,
)

SUITES = {
    "server": server,
    "locks": locks,
    "contention": contention,
    "overload": overload,
    "discovery": discovery,
    "recipes": recipes,
    "queues": queues,
    "disks": disks,
    "clients": clients,
    "failover": failover,
    "gaps": gaps,
    "scale": scale,
    "growth": growth,
    "memory": memory,
    "profile": profile,
}


def parse_arguments() -> argparse.Namespace:
    summaries = (f"  {name:12}{(suite.__doc__ or '').splitlines()[0]}" for name, suite in SUITES.items())
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks",
        description=__doc__,
        epilog="\n".join(["suites:", *summaries]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("suites", nargs="*", metavar="SUITE", help="the suites to run (default: all)")
    parser.add_argument("--rounds", type=int, metavar="N", help="rounds of each measurement (default: 1 to 7)")
    parser.add_argument("--quick", action="store_true", help="one round of small workloads, to check that they work")
    parser.add_argument(
        "--save",
        action=argparse.BooleanOptionalAction,
        help="update the results, the tables and the plots after each suite (default: unless --quick)",
    )
    parser.add_argument("--redraw", action="store_true", help="only update the tables and plots from the saved results")
    options = parser.parse_args()
    if unknown := [name for name in options.suites if name not in SUITES]:
        parser.error(f"unknown suite {unknown[0]!r}; choose from {', '.join(SUITES)}")
    if options.save is None:
        options.save = not options.quick
    return options


def redraw() -> None:
    saved = results.load()
    page.update(saved)
    from benchmarks import plots  # imported lazily, so that measuring does not require matplotlib

    plots.draw(saved)


def main() -> int:
    options = parse_arguments()
    if options.redraw:
        redraw()
        return 0
    started = time.monotonic()
    failures = []
    for name in options.suites or SUITES:
        print(f"{name} ({time.monotonic() - started:.0f} s elapsed)", flush=True)
        run = Run(options.rounds, options.quick)
        with run.attempt(name):
            SUITES[name].measure(run)
        if options.save and run.samples:
            with run.attempt(f"saving {name}"):
                results.save(name, run)
                redraw()
        failures += run.failures
    print(f"finished in {time.monotonic() - started:.0f} s", *(f"failed: {each}" for each in failures), sep="\n")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
