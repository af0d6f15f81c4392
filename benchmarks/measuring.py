"""Measurements in alternating rounds. A measurement that fails is recorded and does not affect the others."""

import statistics
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

from benchmarks.slow_disk import CompilerMissing
from tests.support.golang import GoMissing
from tests.support.servers import ServerMissing

SERVERS = {"coord": "bundled", "etcd": "etcd37"}
"""The servers under comparison, and their kinds in `tests.support.servers`."""

FLOOR = "floor"
"""The name of the server in `benchmarks.floor` as a subject."""

MAX_FAILURES = 2


class Figure(NamedTuple):
    """A measured quantity."""

    label: str
    unit: str
    higher_is_better: bool = False


type Sample = Mapping[Figure, float]


class Stalled(Exception):
    """A subject stopped making progress. This is a result of the measurement, not a failure of the benchmark."""


@dataclass
class Run:
    """The settings and the results of one suite.

    Attributes:
        rounds: Overrides the number of rounds of every comparison.
        quick: Whether to use small workloads, which only show that the suite works.
        samples: The value in each round, by figure and subject.
        stalls: The measurements that stalled, once for each round in which they did.
    """

    rounds: int | None = None
    quick: bool = False
    samples: dict[Figure, dict[str, list[float]]] = field(default_factory=dict)
    versions: dict[str, str] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)
    stalls: list[str] = field(default_factory=list)

    def size(self, full: int) -> int:
        """Return the size of a workload, reduced to a tenth in a quick run."""
        return full // 10 if self.quick else full

    def round_count(self, default: int) -> int:
        return self.rounds or (1 if self.quick else default)

    @contextmanager
    def attempt(self, what: str) -> Iterator[None]:
        """Report and suppress an exception in the block."""
        try:
            yield
        except Stalled as error:
            self.stalls.append(what)
            print(f"  STALLED {what}: {error}", flush=True)
        except (ServerMissing, GoMissing, CompilerMissing, ModuleNotFoundError) as error:
            self.failures.append(what)
            print(f"  SKIPPED {what}: {error}. benchmarks/README.md lists what to install.", flush=True)
        except Exception:  # noqa: BLE001 - the remaining measurements are still useful
            self.failures.append(what)
            print(f"  FAILED {what}:\n{traceback.format_exc()}", flush=True)

    def record(self, subject: str, sample: Sample) -> None:
        for figure, value in sample.items():
            self.samples.setdefault(figure, {}).setdefault(subject, []).append(value)

    def compare(self, title: str, subjects: Mapping[str, Callable[[], Sample]], *, rounds: int) -> None:
        """Measure the subjects in turn, so that a temporary slowdown of the machine affects all of them."""
        with self.progress(title):
            for _ in range(self.round_count(rounds)):
                for subject, measure in subjects.items():
                    what = f"{title}: {subject}"
                    if self.failures.count(what) + self.stalls.count(what) < MAX_FAILURES:
                        with self.attempt(what):
                            self.record(subject, measure())

    @contextmanager
    def progress(self, title: str) -> Iterator[None]:
        """Print the title, and then the medians of the values that the block records."""
        print(f"  {title} ...", flush=True)
        known = {(figure, name) for figure, subjects in self.samples.items() for name in subjects}
        started = time.monotonic()
        yield
        for figure, subjects in self.samples.items():
            new = {name: statistics.median(each) for name, each in subjects.items() if (figure, name) not in known}
            if new:
                medians = "; ".join(f"{name} {number(median)}" for name, median in new.items())
                print(f"    {figure.label} ({figure.unit}): {medians}")
        print(f"    took {time.monotonic() - started:.0f} s", flush=True)


def number(value: float) -> str:
    """Format a value with three significant digits, or as a whole number if it has more."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"
