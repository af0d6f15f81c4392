"""The tables of docs/performance.md. Each suite has one, between ``<!-- NAME -->`` and ``<!-- /NAME -->``."""

from __future__ import annotations

import re
from collections.abc import Sequence

from benchmarks.measuring import number
from benchmarks.results import Results, Series, Suite, advantage, medians
from tests.support.servers import ROOT

PATH = ROOT / "docs" / "performance.md"
MISSING = "n/a"


def update(results: Results) -> None:
    PATH.write_text(render(PATH.read_text(encoding="utf-8"), results), encoding="utf-8")


def render(text: str, results: Results) -> str:
    """Return the text with its tables replaced."""

    def section(match: re.Match[str]) -> str:
        name = match[1]
        if name not in results:
            return f"<!-- {name} -->\n<!-- /{name} -->"
        figures = results[name]["figures"]
        rows = lock_rows(figures) if name == "locks" else etcd_rows(figures)
        return f"<!-- {name} -->\n{table(rows)}\n\n{caption(results[name])}\n<!-- /{name} -->"

    return re.sub(r"<!-- (\w+) -->.*?<!-- /\1 -->", section, text, flags=re.DOTALL)


def etcd_rows(figures: dict[str, Series]) -> list[list[str]]:
    return [["", "coord", "etcd", "ratio"]] + [
        [f"{label} ({series['unit']})", value(series, "coord"), value(series, "etcd"), ratio(series, "etcd")]
        for label, series in figures.items()
    ]


def lock_rows(figures: dict[str, Series]) -> list[list[str]]:
    """Return a row for each lock. The ratio column follows the first figure and is based on it."""
    first, *others = figures.values()
    labels = [f"{label} ({series['unit']})" for label, series in figures.items()]
    return [["", labels[0], "ratio", *labels[1:]]] + [
        [lock, value(first, lock), ratio(first, lock), *(value(series, lock) for series in others)]
        for lock in first["rounds"]
    ]


def value(series: Series, subject: str) -> str:
    return number(medians(series)[subject]) if subject in series["rounds"] else MISSING


def ratio(series: Series, other: str) -> str:
    found = advantage(series, "coord", other)
    return MISSING if found is None else f"{found:.2f}"


def table(rows: Sequence[Sequence[str]]) -> str:
    header, *body = (f"| {' | '.join(row)} |" for row in rows)
    return "\n".join([header, "|---|" + "--:|" * (len(rows[0]) - 1), *body])


def caption(suite: Suite) -> str:
    versions = ", ".join(f"{name} {version}" for name, version in suite["versions"].items())
    sentences = [f"Measured on {suite['date']} ({suite['machine']}) with {versions}."]
    if suite["failures"]:
        sentences.append(f"These measurements failed at least once: {'; '.join(dict.fromkeys(suite['failures']))}.")
    if suite["quick"]:
        sentences.append("**This was a quick run with small workloads. Its figures are not representative.**")
    return "\n".join(sentences)
