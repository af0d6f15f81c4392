"""The tables of docs/performance.md and benchmarks/README.md.

Each suite has a table in one of these files, between ``<!-- NAME -->`` and ``<!-- /NAME -->``.
"""

import re
from collections.abc import Callable, Sequence
from functools import partial

from benchmarks import etcd_clients
from benchmarks.measuring import FLOOR, SERVERS, number
from benchmarks.results import Results, Series, Suite, advantage, medians
from benchmarks.suites.discovery import KAZOO
from benchmarks.suites.disks import delayed
from tests.support.servers import ROOT

PATHS = (ROOT / "docs" / "performance.md", ROOT / "benchmarks" / "README.md")
MISSING = "n/a"

SUITE_OF_TABLE = {"lock_floor": "locks", "server_floor": "server"}
"""The tables that are not named after their suite. They show the floor, which is of no use to coord's users."""


def update(results: Results) -> None:
    for path in PATHS:
        path.write_text(render(path.read_text(encoding="utf-8"), results), encoding="utf-8")


def render(text: str, results: Results) -> str:
    """Return the text with its tables replaced."""

    def section(match: re.Match[str]) -> str:
        name = match[1]
        suite = results.get(SUITE_OF_TABLE.get(name, name))
        if suite is None:
            return f"<!-- {name} -->\n<!-- /{name} -->"

        rows = ROWS.get(name, versus_rows)(suite["figures"])
        return f"<!-- {name} -->\n{table(rows)}\n\n{caption(suite)}\n<!-- /{name} -->"

    return re.sub(r"<!-- (\w+) -->.*?<!-- /\1 -->", section, text, flags=re.DOTALL)


def versus_rows(figures: dict[str, Series], other: str = "etcd") -> list[list[str]]:
    return [["", "coord", other, "ratio"]] + [
        [f"{label} ({series['unit']})", value(series, "coord"), value(series, other), ratio(series, other)]
        for label, series in figures.items()
    ]


def floor_rows(figures: dict[str, Series]) -> list[list[str]]:
    """Return a row for each figure that the floor has, with its ratio to coord."""
    return [["", FLOOR, "ratio"]] + [
        [f"{label} ({series['unit']})", value(series, FLOOR), ratio(series, "coord", subject=FLOOR)]
        for label, series in figures.items()
        if FLOOR in series["rounds"]
    ]


def gap_rows(figures: dict[str, Series]) -> list[list[str]]:
    """Return a row for each fault, with the longest gap of any workload on each server, and the total of each count."""
    gaps = [medians(series) for series in figures.values() if series["unit"] == "s"]
    counts = {label: series["rounds"] for label, series in figures.items() if series["unit"] != "s"}

    rows = [["", *(f"pause on {server} (s)" for server in SERVERS), *counts]]
    for fault in dict.fromkeys(subject.partition(", ")[2] for subject in subjects(figures)):
        trials = [f"{server}, {fault}" for server in SERVERS]
        longest = [max((gap[trial] for gap in gaps if trial in gap), default=None) for trial in trials]
        totals = [sum(sum(rounds.get(trial, [])) for trial in trials) for rounds in counts.values()]
        rows.append([fault, *(MISSING if each is None else number(each) for each in (*longest, *totals))])
    return rows


def discovery_rows(figures: dict[str, Series]) -> list[list[str]]:
    """Return a row for each figure, with coord on both servers, kazoo, and a ratio for each server."""
    ours = ["coord", "coord on etcd"]
    rows = [["", *ours, KAZOO, "ratio", "ratio on etcd"]]
    for label, series in figures.items():
        values = [value(series, subject) for subject in (*ours, KAZOO)]
        ratios = [ratio(series, KAZOO, subject=subject) for subject in ours]
        rows.append([f"{label} ({series['unit']})", *values, *ratios])
    return rows


def subject_rows(figures: dict[str, Series]) -> list[list[str]]:
    """Return a row for each subject, with a column for each figure."""
    return [["", *(f"{label} ({series['unit']})" for label, series in figures.items())]] + [
        [subject, *(value(series, subject) for series in figures.values())] for subject in subjects(figures)
    ]


def lock_rows(figures: dict[str, Series]) -> list[list[str]]:
    """Return a row for each lock, except the floor. The ratio column follows the first figure and is based on it."""
    first = next(iter(figures.values()))
    ratios = ["ratio", *(ratio(first, lock) for lock in first["rounds"])]
    rows = [[*row[:2], cell, *row[2:]] for row, cell in zip(subject_rows(figures), ratios, strict=True)]
    return [row for row in rows if row[0] != FLOOR]


def client_rows(figures: dict[str, Series]) -> list[list[str]]:
    """Return a row for each client. Every figure is followed by its ratio to coord's client of the same kind."""
    header = [""]
    for label, series in figures.items():
        header += [f"{label} ({series['unit']})", "ratio"]

    rows = [header]
    for client in subjects(figures):
        ours = "coord.aio" if client in etcd_clients.ASYNCIO else "coord"
        row = [client]
        for series in figures.values():
            row += [value(series, client), ratio(series, client, subject=ours)]
        rows.append(row)
    return rows


def disk_rows(figures: dict[str, Series]) -> list[list[str]]:
    """Return a row for each figure, with coord and the alternative on the slower disk, and their ratio on each disk."""
    rows = [["", "compared with", *map(delayed, ["coord", "alternative", "ratio"]), "ratio, no delay"]]
    for label, series in figures.items():
        other = next((name for name in series["rounds"] if not name.startswith("coord")), MISSING)
        ours, theirs = delayed("coord"), delayed(other)
        slow = [value(series, ours), value(series, theirs), ratio(series, theirs, subject=ours)]
        rows.append([f"{label} ({series['unit']})", other, *slow, ratio(series, other)])
    return rows


ROWS: dict[str, Callable[[dict[str, Series]], list[list[str]]]] = {
    "server_floor": floor_rows,
    "locks": lock_rows,
    "lock_floor": floor_rows,
    "discovery": discovery_rows,
    "recipes": partial(versus_rows, other="PostgreSQL"),
    "contention": subject_rows,
    "clients": client_rows,
    "overload": subject_rows,
    "profile": subject_rows,
    "queues": subject_rows,
    "disks": disk_rows,
    "gaps": gap_rows,
    "growth": subject_rows,
}


def subjects(figures: dict[str, Series]) -> list[str]:
    """Return every subject that has a value for any figure."""
    return list(dict.fromkeys(subject for series in figures.values() for subject in series["rounds"]))


def value(series: Series, subject: str) -> str:
    return number(medians(series)[subject]) if subject in series["rounds"] else MISSING


def ratio(series: Series, other: str, *, subject: str = "coord") -> str:
    found = advantage(series, subject, other)
    return MISSING if found is None else f"{found:.2f}"


def table(rows: Sequence[Sequence[str]]) -> str:
    header, *body = (f"| {' | '.join(row)} |" for row in rows)
    return "\n".join([header, "|---|" + "--:|" * (len(rows[0]) - 1), *body])


def caption(suite: Suite) -> str:
    versions = ", ".join(f"{name} {version}" for name, version in suite["versions"].items())
    sentences = [f"Measured on {suite['date']} ({suite['machine']}) with {versions}."]
    if suite["failures"]:
        sentences.append(f"These measurements failed at least once: {'; '.join(dict.fromkeys(suite['failures']))}.")
    if stalls := suite.get("stalls"):
        sentences.append(f"These measurements **stalled** at least once: {'; '.join(dict.fromkeys(stalls))}.")
    if suite["quick"]:
        sentences.append("**This was a quick run with small workloads. Its figures are not representative.**")
    return "\n".join(sentences)
