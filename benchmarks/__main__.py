"""Compare coord with etcd 3.4 and the bare transport, and report each ratio against its target.

python -m benchmarks [NAME ...] [--rounds N] [--keys N]
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Iterator

from benchmarks import cluster, fanout, handover, locks, million_keys, registry, transport
from benchmarks.report import ROUNDS, Line
from benchmarks.rivals import bench as rivals
from tests.support.servers import ServerMissing

_COMPARED: dict[str, Callable[[int], Iterator[Line]]] = {
    each.NAME: each.run for each in (transport, locks, rivals, handover, fanout, registry, cluster)
}


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks",
        description="Compare coord with etcd 3.4 and the bare transport. Reports median ratios over alternating "
        "rounds. Needs an idle machine and takes several minutes.",
    )
    names = [*_COMPARED, million_keys.NAME]
    parser.add_argument("names", nargs="*", metavar="name", help=f"what to run: {', '.join(names)} (all)")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help=f"rounds of each comparison ({ROUNDS})")
    parser.add_argument("--keys", type=int, default=million_keys.KEYS, help=f"keys of {million_keys.NAME}")
    options = parser.parse_args()
    unknown = set(options.names) - set(names)
    if unknown:
        parser.error(f"unknown: {', '.join(sorted(unknown))}")
    wanted = options.names or names
    missed = left_out = 0
    print(f"{'':<58}{'median':>7} {'(rounds)':<16}{'target':<9}")
    for name in wanted:
        try:
            if name == million_keys.NAME:
                missed += million_keys.show(options.keys)
                continue
            for line in _COMPARED[name](options.rounds):
                print(line, flush=True)
                missed += line.verdict == "missed"
        except (ServerMissing, RuntimeError) as error:
            print(f"skipping {name}: {error}", flush=True)
            left_out += 1
    verdict = f"{missed} missed" if missed else "all measured targets met"
    print(f"{verdict}, {left_out} left out" if left_out else verdict)
    return 0


if __name__ == "__main__":
    sys.exit(main())
