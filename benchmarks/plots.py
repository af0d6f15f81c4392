"""The plots in docs/assets. They have a transparent background and are readable in light and dark themes."""

from collections.abc import Sequence
from typing import Any

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.measuring import FLOOR, number
from benchmarks.results import Results, Series, advantage, medians
from benchmarks.suites import discovery, locks
from tests.support.servers import ROOT

ASSETS = ROOT / "docs" / "assets"
TEXT, BLUE, GRAY = "#747d87", "#2f81f7", "#9aa3ad"
STYLE: dict[Any, object] = {
    "font.size": 10.5,
    "font.sans-serif": ["DejaVu Sans", "Helvetica", "Arial"],
    "text.color": TEXT,
    "ytick.labelcolor": TEXT,
    "axes.titlesize": 10.5,
    "axes.titlelocation": "left",
    "svg.fonttype": "none",
    "svg.hashsalt": "coord",  # the same results must produce the same file
}
LOCK_PANELS = {
    locks.CYCLE: "Lock and unlock",
    locks.HANDOVER: f"Handover, {locks.CONTENDERS} processes",
    locks.IN_ORDER: "Served in order",
    locks.AFTER_KILL: "Wait after kill -9",
}


def draw(results: Results) -> None:
    with matplotlib.rc_context(STYLE):
        for name, plot in {"server": server_plot, "locks": locks_plot, "discovery": discovery_plot}.items():
            if name in results:
                metadata = dict.fromkeys(["Creator", "Date", "Format", "Type"])
                plot(results[name]["figures"]).savefig(ASSETS / f"{name}.svg", transparent=True, metadata=metadata)


def server_plot(figures: dict[str, Series]) -> Figure:
    ratios = {label: ratio for label, series in figures.items() if (ratio := advantage(series, "coord", "etcd"))}
    figure = Figure(figsize=(8.5, 4.6), layout="constrained")
    axes = figure.subplots()
    bars(axes, list(ratios), list(ratios.values()), [BLUE if ratio >= 1 else GRAY for ratio in ratios.values()])
    for row, ratio in enumerate(ratios.values()):
        annotate(axes, f"{ratio:.2f}", max(ratio, 1), row)  # to the right of the line
    axes.axvline(1, color=TEXT, linewidth=1, linestyle="--")
    axes.set_xticks([1], ["etcd = 1"], color=TEXT)
    axes.set_title("Speed of coord's server relative to etcd (higher is better)")
    return figure


def locks_plot(figures: dict[str, Series]) -> Figure:
    names = [name for name in next(iter(figures.values()))["rounds"] if name != FLOOR]
    colors = [BLUE if name.startswith("coord") else GRAY for name in names]
    figure = Figure(figsize=(10, 3.6), layout="constrained")
    panels = figure.subplots(1, len(LOCK_PANELS), sharey=True)
    for axes, (shown, title) in zip(panels, LOCK_PANELS.items(), strict=True):
        values = medians(figures[shown.label]) if shown.label in figures else {}
        bars(axes, names, [values.get(name, 0) for name in names], colors)
        for row, name in enumerate(names):
            annotate(axes, number(values[name]) if name in values else "n/a", values.get(name, 0), row)
        axes.margins(x=0.3)
        axes.set_title(f"{title}\n{shown.unit}, {'higher' if shown.higher_is_better else 'lower'} is better")
    return figure


def discovery_plot(figures: dict[str, Series]) -> Figure:
    lines = {"coord": (BLUE, "-"), "coord on etcd": (BLUE, ":"), discovery.KAZOO: (GRAY, "-")}
    costs = {size: medians(figures[cost.label]) for size, cost in discovery.CHANGE_COSTS.items()}

    figure = Figure(figsize=(8.5, 3.4), layout="constrained")
    axes = figure.subplots()
    for name, (color, style) in lines.items():
        sizes = [size for size in costs if name in costs[size]]
        axes.plot(sizes, [costs[size][name] for size in sizes], style, color=color, marker="o", label=name)

    axes.set_xscale("log")
    axes.set_xticks(list(costs), [f"{size:,}" for size in costs], color=TEXT)
    axes.set_xlabel("instances of the service", color=TEXT)
    axes.set_ylim(bottom=0)
    axes.tick_params(which="both", length=0, pad=6)
    axes.spines[:].set_visible(False)
    axes.grid(axis="y", color=GRAY, alpha=0.3)
    axes.legend(frameon=False)
    axes.set_title("CPU time of a subscriber when one instance joins or leaves (ms, lower is better)")
    return figure


def bars(axes: Axes, names: Sequence[str], values: Sequence[float], colors: Sequence[str]) -> None:
    axes.barh(names, values, height=0.62, color=colors)
    axes.set_ylim(len(names) - 0.5, -0.5)
    axes.margins(x=0.1)
    axes.set_xticks([])
    axes.tick_params(length=0, pad=6)
    axes.spines[:].set_visible(False)


def annotate(axes: Axes, text: str, x: float, row: int) -> None:
    axes.annotate(text, (x, row), xytext=(4, 0), textcoords="offset points", verticalalignment="center")
