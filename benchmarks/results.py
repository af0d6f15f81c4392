"""The saved results: for each suite, the value of every round and the environment of its latest run."""

import datetime
import json
import os
import platform
import statistics
from pathlib import Path
from typing import NotRequired, TypedDict

import psutil

import coord
from benchmarks import slow_disk
from benchmarks.measuring import Run
from tests.support.servers import ROOT

PATH = Path(__file__).with_name("results.json")


class Series(TypedDict):
    unit: str
    higher_is_better: bool
    rounds: dict[str, list[float]]


class Suite(TypedDict):
    date: str
    machine: str
    versions: dict[str, str]
    quick: bool
    failures: list[str]
    stalls: NotRequired[list[str]]
    figures: dict[str, Series]


type Results = dict[str, Suite]


def load() -> Results:
    results: Results = json.loads(PATH.read_text(encoding="utf-8"))
    return results


def save(name: str, run: Run) -> None:
    """Replace the results of one suite, so that a table never combines figures from different runs."""
    figures = {
        figure.label: Series(
            unit=figure.unit,
            higher_is_better=figure.higher_is_better,
            rounds={subject: [round(value, 4) for value in values] for subject, values in subjects.items()},
        )
        for figure, subjects in run.samples.items()
    }
    suite = Suite(
        date=datetime.date.today().isoformat(),
        machine=describe_machine(),
        versions={"coord": coord_version(), "Python": platform.python_version(), **run.versions},
        quick=run.quick,
        failures=run.failures,
        stalls=run.stalls,
        figures=figures,
    )
    PATH.write_text(json.dumps(load() | {name: suite}, indent=1) + "\n", encoding="utf-8")


def describe_machine() -> str:
    system = f"{platform.system()} on {platform.machine()}"
    memory = psutil.virtual_memory().total / 2**30
    sync = slow_disk.sync_milliseconds()
    return f"{system}, {os.cpu_count()} cores, {memory:.0f} GiB, {sync:.2f} ms per disk sync"


def coord_version() -> str:
    """Return the version of the checkout. `coord.__version__` keeps naming the last release until the next one."""
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    if "## Unreleased" in changelog:
        return f"{coord.__version__}+dev"
    return coord.__version__


def medians(series: Series) -> dict[str, float]:
    return {subject: statistics.median(values) for subject, values in series["rounds"].items()}


def advantage(series: Series, subject: str, other: str) -> float | None:
    """Return the ratio of two medians, such that a value above 1 favors `subject`, or None if it is undefined."""
    found = medians(series)
    if not found.get(subject) or not found.get(other):
        return None
    return found[subject] / found[other] if series["higher_is_better"] else found[other] / found[subject]
